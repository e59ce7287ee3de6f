"""The image under a real Docker: in place of Redis', and with Compose. README.md says how to run this."""

from contextlib import closing, contextmanager

import pytest

from tests.project.lab.counter import count_on
from tests.project.lab.machines import Machines
from tests.project.lab.manual import blocks
from tests.project.lab.site import wait_until

DEPLOY_PAGE, REDIS_PAGE = "deploy/README.md", "docs/IN_PLACE_OF_REDIS.md"
COMPOSE = "docker compose -f deploy/compose.yaml"
CLI = "docker exec -e REDISCLI_AUTH=secret kv redis-cli"


class DockerHost:
    """The machine "docker", with a shell in its clone."""

    def __init__(self, machines):
        self.machines = machines

    def run(self, commands, stdin=b""):
        return self.machines.check("docker", f"cd ~/kv-store\n{commands}", stdin)

    def start(self, arguments):
        """Start the container "kv", and wait until Docker's health check passes."""
        self.run(f"docker run -d --name kv --health-interval 2s --health-timeout 60s {arguments}")

        def is_healthy():
            state = self.run("docker inspect -f '{{.State.Status}} {{.State.Health.Status}}' kv")
            assert state.startswith("running"), self.run("docker logs kv")
            return state == "running healthy"

        wait_until(is_healthy, "the container is healthy")

    def remove_all(self):
        self.run(
            "docker ps -aq | xargs -r docker rm -fv; docker volume ls -q | xargs -r docker volume rm"
        )


@contextmanager
def built_image(site):
    with closing(Machines(site)) as machines:
        machines.add("docker")
        host = DockerHost(machines)
        host.run(blocks(DEPLOY_PAGE, "Docker")[0])
        yield host


@pytest.fixture
def docker(shared, docker_site):
    host = shared.get(built_image, docker_site)
    host.machines.log_out()
    yield host
    host.remove_all()


def test_compose_cluster_survives_a_kill_and_keeps_its_data(docker):
    *start, look = blocks(DEPLOY_PAGE, "Docker Compose")[0].splitlines()
    docker.run("\n".join(start))
    counter = count_on(docker.machines, "docker", "redis-cli -p 7379")

    # Four containers share the guest's one processor, so a node may answer the tool too late.
    wait_until(lambda: "Healthy" in docker.run(f"{look} || true"), "the cluster is healthy")

    for node in ("kv1", "kv2", "kv3"):
        docker.run(f"{COMPOSE} kill {node}")
        counter.assert_counts(for_s=2)
        docker.run(f"{COMPOSE} start {node}")
        docker.run(f"{COMPOSE} exec -T {node} kv-cluster status --wait --endpoints {node}:6379")
    count = counter.finish()
    docker.run(f"{COMPOSE} down && {COMPOSE} up -d --wait")

    assert docker.run("redis-cli -p 7379 GET greeting") == "hello"
    assert int(docker.run("redis-cli -p 7379 GET counter")) >= count
    docker.run(f"{COMPOSE} down")


def test_image_takes_the_place_of_redis_with_its_data(docker):
    """The manual's service, before and after the change of its image."""
    service, _ = blocks(REDIS_PAGE, "In a container")
    rest = """    ports: ["127.0.0.1:6379:6379"]
  proxy:
    image: kv-store
    command: [kv-proxy, --host=0.0.0.0, "--endpoints=redis:6379"]
    ports: ["127.0.0.1:7379:6379"]
volumes: {redis-data: {}}
"""
    compose = "docker compose -p shop -f ~/shop.yaml"
    docker.run("cat > ~/shop.yaml", (service.replace("kv-store", "redis:8") + rest).encode())
    docker.run(f"{compose} up -d redis")
    wait_until(lambda: docker.run("redis-cli SET city Berlin || true") == "OK", "Redis serves")
    count_on(docker.machines, "docker").finish()
    count = docker.run("redis-cli GET counter")

    docker.run(f"cat > ~/shop.yaml; {compose} up -d --wait", (service + rest).encode())

    assert docker.run("redis-cli -p 7379 MGET city counter").split() == ["Berlin", count]

    counter = count_on(docker.machines, "docker", "redis-cli -p 7379")
    counter.may_see_errors = True  # One node has no failover.
    docker.run(f"{compose} kill redis && {compose} start redis")
    counter.finish()
    count = docker.run("redis-cli GET counter")

    back = (service.replace("kv-store", "redis:8") + rest).encode()
    docker.run(f"cat > ~/shop.yaml; {compose} up -d redis", back)

    wait_until(
        lambda: "kvstore" not in docker.run("redis-cli INFO server || echo kvstore"), "Redis serves"
    )
    assert docker.run("redis-cli MGET city counter").split() == ["Berlin", count]
    docker.run(f"{compose} down")


@pytest.mark.parametrize(
    "command",
    [
        "valkey-server --requirepass secret",
        "sh -c 'valkey-server --requirepass secret'",
        "docker-entrypoint.sh redis-server --requirepass secret",
        "sh -c 'docker-entrypoint.sh redis-server --requirepass secret'",
        "sh -c 'docker-entrypoint.sh --requirepass secret'",
        "sh -c 'echo requirepass secret | redis-server -'",
    ],
)
def test_image_accepts_the_command_lines_of_redis_and_valkey(docker, command):
    docker.start(f"kv-store {command}")

    assert docker.run("docker exec kv valkey-cli PING") == "PONG"
    assert "NOAUTH" in docker.run("docker exec kv valkey-cli SET key value")
    assert docker.run("docker exec -e VALKEYCLI_AUTH=secret kv valkey-cli SET key value") == "OK"
    assert "Ready to accept connections" in docker.run("docker logs kv")


def test_daemonized_node_is_ready_when_its_command_returns(docker):
    script = "redis-server --daemonize yes --requirepass secret && redis-cli INCR a"

    output = docker.run(f"docker run -e REDISCLI_AUTH=secret kv-store sh -c '{script}' 2>/dev/null")

    assert output.splitlines()[-1] == "1"


@pytest.mark.parametrize(
    ("path", "user"), [("/data", 999), ("/bitnami/redis/data", 1001), ("/bitnami", 1000)]
)
def test_volume_keeps_the_data_for_the_next_container(docker, path, user):
    volume = docker.run(f"volume=$(mktemp -d) && chown {user} $volume && echo $volume")
    for count in ("1", "2"):
        docker.start(f"-e REDIS_PASSWORD=secret -v {volume}:{path} -u {user} kv-store")

        assert docker.run(f"{CLI} INCR starts") == count

        docker.run("docker rm -fv kv")


def test_container_rejects_a_volume_of_root_and_suggests_chown(docker):
    output = docker.run("! docker run -e REDIS_PASSWORD=secret -v $(mktemp -d):/data kv-store")

    assert "chown" in output


@pytest.mark.parametrize("appendonly", ["no", "yes"])
def test_container_loads_the_volume_of_a_killed_redis(docker, appendonly):
    command = f"redis-server --requirepass secret --appendonly {appendonly}"
    docker.run(f"docker run -d --name kv -v data:/data redis:8 {command}")
    wait_until(lambda: docker.run(f"{CLI} RPUSH list saved || true") == "1", "Redis serves")
    docker.run(f"{CLI} SAVE; {CLI} RPUSH list logged; docker rm -f kv")

    docker.start(f"-v data:/data -u 999 kv-store {command}")

    expected = ["saved", "logged"] if appendonly == "yes" else ["saved"]
    assert docker.run(f"{CLI} LRANGE list 0 -1").split() == expected


# For each size, this writes values until one is refused, and prints the error's code.
FILL = """export REDISCLI_AUTH=secret
count=0
for size in 60M 20M 8M 3M; do
    while reply=$(head -c $size /dev/zero | redis-cli -x SET $count); [ "$reply" = OK ]; do
        count=$((count + 1))
    done
    echo $size ${reply%% *}
done"""


def test_container_without_a_setting_refuses_writes_instead_of_being_killed(docker):
    limit = "--memory 300m --memory-swap 300m"
    docker.start(f"{limit} -p 127.0.0.1:6379:6379 -e REDIS_PASSWORD=secret kv-store")

    output = docker.run(FILL)

    assert output.split()[1::2] == ["OOM"] * 4
    assert (
        docker.run("docker inspect -f '{{.State.OOMKilled}} {{.State.Status}}' kv")
        == "false running"
    )
    assert docker.run(f"{CLI} CONFIG GET maxmemory").split()[1] == str(200 << 20)

    count = docker.run(f"{CLI} DBSIZE")
    docker.run("docker kill kv && docker start kv")
    wait_until(lambda: docker.run(f"{CLI} DBSIZE || true") == count, "it has loaded its data")

    assert docker.run(f"{CLI} DEL 0 1; {CLI} SET again 1").split() == ["2", "OK"]
