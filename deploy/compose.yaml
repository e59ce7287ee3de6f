# Three nodes on one machine, for development and trials. deploy/README.md ("Docker Compose") starts it.
# Sentinel and Cluster clients must resolve the names kv1 to kv3, so add such an application here as a service.
name: kv-store

# All nodes have the same command: each finds its own name in --join.
x-node: &node
  image: kv-store
  pull_policy: never  # "access" builds it
  restart: unless-stopped
  depends_on: {access: {condition: service_completed_successfully}}
  command:
    - --bootstrap-expect=3
    - --join=kv1:6379,kv2:6379,kv3:6379
    - --http-port=8379
    - --cluster-secret-file=/etc/kv-store/cluster-secret
  environment:
    KV_PASSWORD_FILE: /etc/kv-store/password  # of the node, and of the tools that "docker compose exec" starts
  healthcheck:
    test:
      - CMD
      - python
      - -c
      - |
        from http.client import HTTPConnection  # urllib would ask a proxy that Docker is set up with
        node = HTTPConnection("127.0.0.1", 8379, timeout=4)
        node.request("GET", "/readyz")
        raise SystemExit(node.getresponse().status != 200)
    interval: 5s
    timeout: 5s
    retries: 3
    # A new node takes up to ten minutes to copy ten million keys. This period ends as soon as it is ready.
    start_period: 20m
  stop_grace_period: 5m

services:
  # Makes the image, and once a random secret and password.
  access:
    image: kv-store
    build: {context: .., dockerfile: deploy/Dockerfile}
    pull_policy: build
    entrypoint: [sh, -euc]
    command:
      - |
        umask 077
        for file in cluster-secret password; do
            test -s /etc/kv-store/$$file ||
                python -c 'import secrets; print(secrets.token_hex(16))' > /etc/kv-store/$$file
        done
    volumes: [access:/etc/kv-store]

  # One port for applications, whose connections survive the death of any node.
  kv-proxy:
    image: kv-store
    pull_policy: never
    restart: unless-stopped
    depends_on: [kv1, kv2, kv3]
    command: [kv-proxy, --host=0.0.0.0, "--endpoints=kv1:6379,kv2:6379,kv3:6379"]
    ports: ["127.0.0.1:7379:6379"]

  kv1:
    <<: *node
    ports: ["127.0.0.1:6379:6379", "127.0.0.1:8379:8379"]
    volumes: [data1:/data, access:/etc/kv-store:ro]
  kv2:
    <<: *node
    ports: ["127.0.0.1:6380:6379", "127.0.0.1:8380:8379"]
    volumes: [data2:/data, access:/etc/kv-store:ro]
  kv3:
    <<: *node
    ports: ["127.0.0.1:6381:6379", "127.0.0.1:8381:8379"]
    volumes: [data3:/data, access:/etc/kv-store:ro]

volumes: {access: {}, data1: {}, data2: {}, data3: {}}
