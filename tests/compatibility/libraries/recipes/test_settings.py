"""Common ways to configure Celery, Django and RQ, given one dead node and one live TLS node."""

import asyncio
import copy
import os
import socket
import ssl
import sys
from types import SimpleNamespace

import pytest

pytest.importorskip("celery")

import celery
import redis
import rq
from django.core.cache.backends.redis import RedisCache
from django_redis.cache import RedisCache as DjangoRedisCache
from flower.utils.broker import Broker
from kombu.utils.url import maybe_sanitize_url
from redbeat.schedulers import get_redis

from kvstore.redis import Connection, Redis
from kvstore.redis.celery import Backend, Celery, Transport
from kvstore.testing import Cluster
from tests.compatibility.libraries.recipes.servers import ADMIN_PASSWORD, secure_server
from tests.support.program import ROOT, run_program

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:RedBeat will stop falling back"),
]

TRANSPORT = "kvstore.redis.celery:Transport"
BACKEND = "kvstore.redis.celery:Backend+"
TLS = {"ssl_ca_certs": "{ca}"}
# Each value is (URL, transport options, TLS settings).
FORMS = {
    "commas": ("rediss://{login}{dead},{live}/3?ssl_ca_certs={ca}&discover=true", {}, None),
    "semicolons": ("rediss://{login}{dead}/3;rediss://{login}{live}/3", {}, TLS),
    "query-once": ("rediss://{login}{dead}/3;rediss://{live}/3?ssl_ca_certs={ca};", {}, None),
    "nodes-in-query": ("rediss://{login}{dead}/3?nodes={live}", {}, TLS),
    "nodes-in-options": ("rediss://{login}{dead}/3?ssl_ca_certs={ca}", {"nodes": "{live}"}, None),
    "nodes-in-both": ("rediss://{login}{dead}/3?nodes={dead}", {"nodes": ["{live}"]}, TLS),
    "tls-by-setting": (
        "redis://{login}{dead},{live}/3",
        {},
        {**TLS, "ssl_cert_reqs": ssl.CERT_REQUIRED},
    ),
}


@pytest.fixture(scope="module")
def fill(tmp_path_factory):
    """Yield a function that fills in {login}, {dead}, {live} and {ca} in a setting."""
    authority, args = secure_server(tmp_path_factory.mktemp("tls"))
    with Cluster(1, args=args) as cluster, socket.socket() as dead:
        dead.bind(("127.0.0.1", 0))
        values = {
            "login": f":{ADMIN_PASSWORD}@",
            "dead": f"127.0.0.1:{dead.getsockname()[1]}",
            "live": f"127.0.0.1:{cluster.nodes[0].port}",
            "ca": authority,
        }

        def fill(setting):
            if isinstance(setting, dict):
                return {name: fill(value) for name, value in setting.items()}
            if isinstance(setting, list):
                return [fill(each) for each in setting]
            return setting.format(**values) if isinstance(setting, str) else setting

        yield fill


@pytest.fixture(params=["by-class", "by-settings"])
def make_app(request):
    """Return a Celery app factory that uses either our class ``Celery``, or only settings."""

    def make_app(url, **settings):
        settings = {"broker_url": url, "result_backend": url, **settings}
        app = (Celery if request.param == "by-class" else celery.Celery)(
            set_as_current=False, fixups=[]
        )
        if request.param == "by-settings":
            backend = BACKEND + settings["result_backend"]
            settings |= {"broker_transport": TRANSPORT, "result_backend": backend}
        app.conf.update(settings)
        return app

    return make_app


def is_protected(client):
    return issubclass(client.connection_pool.connection_class, Connection)


@pytest.mark.parametrize("form", FORMS)
def test_celery_flower_and_redbeat_connect_to_the_second_node_if_the_first_is_dead(
    fill, make_app, form
):
    url, options, tls = map(fill, FORMS[form])
    options["silence_timeout"] = 7
    app = make_app(
        url,
        broker_transport_options={**options, "global_keyprefix": "app:"},
        result_backend_transport_options=options,
        broker_use_ssl=tls,
        redis_backend_use_ssl=tls,
    )

    with app.connection() as connection:
        connection.connect()
        connection.maybe_switch_next()  # kombu calls this after a connection error.
        channel = connection.clone().channel()
        channel.client.flushdb()
        app.send_task("job", connection=connection, priority=6, ignore_result=True)
        flower_url = connection.as_uri(include_password=True)

        for client in (channel.client, app.backend.client, get_redis(app)):
            assert is_protected(client)
            assert client.connection_pool.connection_kwargs["silence_timeout"] == 7
            assert client.client_info()["db"] == 3
        assert isinstance(connection.transport, Transport)
        assert flower_url == fill("rediss://{login}{dead}/3")
        assert asyncio.run(Broker(flower_url).queues(["celery"])) == [
            {"name": "celery", "messages": 1}
        ]
        stats = {**connection.info(), "password": None}  # `celery inspect stats` shows this.
        shown = app.bugreport(), app.backend.as_uri(), connection, stats, maybe_sanitize_url(url)
        assert ADMIN_PASSWORD not in repr(shown)
        channel.close()


@pytest.mark.parametrize("nodes", ["{live}", "{dead},{live}"])
@pytest.mark.parametrize("password", ["SECRET", "SECRET@SECRET", "SECRET:SECRET"])
@pytest.mark.parametrize("form", [":{1}@{0}/3", "me@example.com:{1}@{0}/3", "{0}/3?password={1}"])
def test_celery_bug_report_hides_the_result_backends_password(
    fill, make_app, form, password, nodes
):
    backend_url = "redis://" + form.format(fill(nodes), password)
    app = make_app(fill("redis://{live}/3"), result_backend=backend_url)

    assert "SECRET" not in app.bugreport() + app.backend.as_uri()


def test_celery_broker_url_may_be_a_python_list(fill, make_app):
    urls = fill(["rediss://{login}{dead}", "rediss://{login}{live}"])
    app = make_app(urls, result_backend="redis://", broker_use_ssl=fill(TLS))

    with app.connection() as connection:
        assert is_protected(connection.channel().client)
    assert ADMIN_PASSWORD not in app.bugreport()


@pytest.mark.parametrize(
    ("scheme", "tls"), [("rediss", None), ("rediss", {}), ("rediss", True), ("redis", True)]
)
def test_celery_error_explains_how_to_set_the_missing_ca_certificate(fill, make_app, scheme, tls):
    app = make_app(scheme + fill("://{login}{live}"), broker_use_ssl=tls)

    with pytest.raises(redis.ConnectionError, match="Name the cluster's CA with ssl_ca_certs"):
        app.connection().transport.establish_connection()


@pytest.mark.parametrize(
    ("url", "cure"),
    [
        ("redis://a/0;rediss://b/0", "give all one scheme"),
        ("redis://a/0;redis://b/1", "give all one database"),
        ("redis://:x@a;redis://:y@b", "give all one user and password"),
        ("redis://a?discover=true;redis://b?discover=false", "give all one discover"),
        ("redis://a?socket_timeout=1", "give socket_timeout in broker_transport_options"),
    ],
)
def test_error_for_an_invalid_celery_broker_url_suggests_a_fix(make_app, url, cure):
    with pytest.raises(ValueError, match=cure):
        make_app(url).connection().as_uri()


@pytest.mark.parametrize(
    ("setting", "url"),
    [
        ("broker", "sentinel://a;sentinel://b"),
        ("broker", "redis+socket:///kv.sock"),
        ("backend", "sentinel://a;sentinel://b"),
    ],
)
def test_celery_adapter_rejects_a_url_that_would_disable_failover(setting, url):
    app = Celery(set_as_current=False, fixups=[], **{setting: url})

    with pytest.raises(ValueError, match=r"would bypass kvstore\.redis"):
        app.connection() if setting == "broker" else app.backend


def test_celery_adapter_leaves_other_brokers_backends_and_apps_unchanged():
    ours = Celery(set_as_current=False, fixups=[], broker="memory://", backend="cache+memory://")
    plain = celery.Celery(set_as_current=False, fixups=[], broker="redis://127.0.0.1:1")

    assert not isinstance(ours.connection().transport, Transport)
    assert not isinstance(ours.backend, Backend)
    assert not is_protected(get_redis(plain))
    assert not is_protected(Broker("redis://127.0.0.1:1").redis)


def test_copy_of_a_celery_app_keeps_the_backend_settings():
    app = Celery(set_as_current=False, fixups=[], backend="redis://a,b/0")

    rebuilt = copy.copy(app)  # This uses __reduce__, as pickling for a spawned worker does.

    assert rebuilt.backend.client.connection_pool.connection_kwargs["nodes"] == "b"


def test_redbeat_connects_with_the_url_and_options_from_the_redbeat_settings(fill):
    app = Celery(set_as_current=False, fixups=[], broker="memory://")
    app.conf.update(
        redbeat_redis_url=fill("rediss://{login}{dead}/4"),
        redbeat_redis_use_ssl=fill(TLS),
        redbeat_redis_options={"nodes": fill("{live}"), "retry_period": 1},
    )

    assert get_redis(app).client_info()["db"] == 4
    assert is_protected(get_redis(app).wrapped_connection)


def test_celery_adapter_asks_for_an_upgrade_if_redbeat_is_too_old():
    """The settings object of RedBeat 2.2 has no ``is_key_in_conf``."""
    conf = SimpleNamespace(redis_url="redis://a/0", redbeat_redis_options={})
    ours, other = (
        each(set_as_current=False, fixups=[], broker="memory://")
        for each in (Celery, celery.Celery)
    )
    ours.redbeat_conf = other.redbeat_conf = conf

    with pytest.raises(ImportError, match=r"pip install 'celery-redbeat>=2\.4"):
        hasattr(ours, "redbeat_redis")  # RedBeat itself makes this check.
    assert other.redbeat_redis is None


@pytest.fixture(params=["django", "django-redis"])
def make_cache(request, monkeypatch):
    settings = SimpleNamespace()  # Django's real settings can be configured only once.
    for module in ("django_redis.pool", "django_redis.cache"):
        monkeypatch.setattr(f"{module}.settings", settings)
    backend, option = {
        "django": (RedisCache, "pool_class"),
        "django-redis": (DjangoRedisCache, "CONNECTION_POOL_CLASS"),
    }[request.param]
    return lambda urls: backend(urls, {"OPTIONS": {option: "kvstore.redis.ConnectionPool"}})


@pytest.mark.parametrize("order", [("dead", "live"), ("live", "dead")])
@pytest.mark.parametrize("as_setting", [list, ",".join])
def test_django_cache_works_with_one_url_per_node(fill, make_cache, order, as_setting):
    urls = [f"rediss://{{login}}{{{node}}}/5?ssl_ca_certs={{ca}}" for node in order]
    cache = make_cache(as_setting(fill(urls)))

    cache.set("order", order)

    assert cache.get("order") == order


def test_django_cache_refuses_a_multi_host_url_outside_a_list(fill, make_cache):
    with pytest.raises(ValueError, match="put the URL in a list"):
        make_cache(fill("rediss://{login}{live},{dead}/5")).set("key", 1)


def test_rq_job_in_a_spawned_process_uses_the_kvstore_connection_class(fill, tmp_path):
    url = fill("rediss://{login}{dead},{live}/6?ssl_ca_certs={ca}&discover=true")
    (tmp_path / "jobs.py").write_text(
        "import rq\ndef client(): return type(rq.get_current_job().connection).__module__"
    )
    command = [
        *(sys.executable, "-m", "rq.cli", "worker", "--burst", f"--url={url}"),
        *("--connection-class=kvstore.redis.Redis", "--worker-class=kvstore.redis.rq.SpawnWorker"),
    ]

    with Redis.from_url(url) as client:
        job = rq.Queue(connection=client).enqueue("jobs.client")
        run_program(command, tmp_path, {**os.environ, "PYTHONPATH": str(ROOT)})

        assert job.return_value() == Redis.__module__
