"""Pipelined scripts, transactions and commands run in groups, with no visible difference.

The node is a fake that applies each entry at once.
"""

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from traceback import walk_stack
from typing import Any

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvstore.errors import BadRequestError
from kvstore.node.connections.listener import TCPServer
from kvstore.node.scripts import worker_process as script_process
from kvstore.node.scripts.runner import SCRIPT_BATCH_BYTES_MAX
from kvstore.node.scripts.script_request import ScriptRequest
from tests.support.in_process.prompt_node import PromptNode
from tests.support.processes.cluster import eventually

INCREMENT = "return redis.call('INCR', KEYS[1])"
SCRIPT = "EVAL", INCREMENT, 1, "n"

pytestmark = pytest.mark.slow


@pytest.fixture
def client(server: TCPServer) -> Iterator[redis.Redis]:
    _, port = server.socket.getsockname()
    retry = Retry(NoBackoff(), 0)
    with redis.Redis(port=port, socket_timeout=60, retry=retry, decode_responses=True) as client:
        yield client


def together(client: redis.Redis, *requests: Sequence[object]) -> list[Any]:
    """Send the requests as one pipeline, and return their replies or errors."""
    with client.pipeline(transaction=False) as pipeline:
        for args in requests:
            pipeline.execute_command(*args)  # type: ignore[no-untyped-call]
        return pipeline.execute(raise_on_error=False)


def test_pipelined_publishes_from_scripts_and_commands_keep_their_order(
    client: redis.Redis,
) -> None:
    publish = "return redis.call('PUBLISH', 'news', ARGV[1])"
    with client.pubsub() as listener:
        listener.subscribe("news")
        assert listener.get_message(timeout=60)  # the confirmation
        together(
            client,
            ("SET", "a", "1"),
            *[
                args
                for number in range(0, 10, 2)
                for args in (
                    ("PUBLISH", "news", number),
                    ("EVAL", publish, 0, number + 1),
                )
            ],
        )

        heard = [listener.get_message(timeout=60) for _ in range(10)]
    assert [message and message["data"] for message in heard] == [*map(str, range(10))]


def test_commands_pipelined_with_scripts_still_run_if_lua_is_unavailable(
    client: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check() -> None:
        raise BadRequestError("no lupa")

    monkeypatch.setattr(script_process, "check_lupa", check)
    script = "EVAL", INCREMENT, 1, "a"

    replies = together(
        client,
        ("INCR", "a"),
        script,
        ("GET", "a"),
        script,
        ("INCR", "a"),
        ("MULTI",),
        script,
        ("EXEC",),
        ("MULTI",),
        ("INCR", "a"),
        ("EXEC",),
    )

    assert [str(reply) for reply in replies] == [
        *("1", "no lupa", "1", "no lupa", "2"),
        *("OK", "QUEUED", "no lupa", "OK", "QUEUED", "[3]"),
    ]


# A script whose reply is so large that it ends its batch of scripts.
LARGE = "EVAL", f"return string.rep('x', {SCRIPT_BATCH_BYTES_MAX + 1})", 0


def test_commands_pipelined_after_a_huge_script_reply_run_exactly_once(
    client: redis.Redis, node: PromptNode
) -> None:
    block = LARGE, ("MULTI",), ("INCR", "n"), ("EXEC",), ("INCR", "n"), ("GET", "n")
    client.eval("return 1", 0)
    client.config_resetstat()
    entries = len(node.entries)
    with client.monitor() as monitor:  # type: ignore[no-untyped-call]
        replies = together(client, *block * 3)
        client.echo("end")
        shown = [monitor.next_command()["command"]]
        while shown[-1] != "ECHO end":
            shown.append(monitor.next_command()["command"])

    assert [reply for reply in replies if type(reply) is int] == [2, 4, 6]
    assert len(node.entries) - entries == 3
    names = [each.partition(" ")[0] for each in shown[:-1]]
    # redis-py sends HELLO and CLIENT when it connects.
    own = [name for name in names if name not in ("HELLO", "CLIENT")]
    assert own == [args[0] for args in block] * 3
    calls = {name: row["calls"] for name, row in client.info("commandstats").items()}
    assert [calls[f"cmdstat_{name}"] for name in ("eval", "multi", "exec", "get")] == [3] * 4
    assert calls["cmdstat_incr"] == 6


def test_pipeline_of_slow_scripts_does_not_grow_the_call_stack(
    client: redis.Redis, server: TCPServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Starting each batch of scripts from the previous one's callback would overflow the stack."""
    run_jobs = server.service.run_scripts
    depths: list[int] = []

    def run_first_steps(jobs: Sequence[ScriptRequest]) -> None:
        depths.append(len([*walk_stack(None)]))
        for job in jobs:
            job.commands, job.steps = job.commands[: job.steps[0]], job.steps[:1]
        run_jobs(jobs)

    monkeypatch.setattr(server.service, "run_scripts", run_first_steps)

    assert together(client, *[SCRIPT] * 20) == [*range(1, 21)]
    _, *others = depths  # The first batch starts on another thread.
    assert len(others) == 19
    assert len({*others}) == 1


# ---- One that fails, amid others -----------------------------------------------------------------

ENDLESS = "EVAL", "redis.call('INCR', KEYS[1]) while true do end", 1, "n"
MULTI, EXEC = ("MULTI",), ("EXEC",)


@pytest.mark.parametrize("way", ["alone", "in a transaction"])
def test_script_timeout_does_not_fail_the_rest_of_its_pipeline(
    client: redis.Redis, server: TCPServer, way: str
) -> None:
    server.service.scripts.script_s_max = 0.2
    others = ("INCR", "n"), SCRIPT, MULTI, ("INCR", "n"), SCRIPT, EXEC
    guilty = [ENDLESS] if way == "alone" else [MULTI, ("INCR", "n"), ENDLESS, EXEC]

    replies = together(client, *others, *guilty, *others, ("GET", "n"))

    done, (failed,) = (
        [reply for reply in replies if reply not in ("OK", "QUEUED")],
        [reply for reply in replies if isinstance(reply, redis.ResponseError)],
    )
    assert done == [1, 2, [3, 4], failed, 5, 6, [7, 8], "8"]
    assert "took more than 0.2 s" in str(failed)
    assert "Nothing of it was done" in str(failed)


def runs(server: TCPServer, name: str) -> bool:
    """Return whether the script worker has started and is now executing the command ``name``."""
    (argv, *_), took_s = server.service.scripts.running_step or ([[b""]], 0.0)
    return took_s > 0 and argv[0] == name.encode()


def test_script_kill_does_not_fail_the_rest_of_the_pipeline(
    client: redis.Redis, server: TCPServer
) -> None:
    with ThreadPoolExecutor(1) as threads:
        replies = threads.submit(together, client, ("INCR", "n"), SCRIPT, ENDLESS, SCRIPT)
        eventually(lambda: runs(server, "EVAL"), "it takes long")
        assert client.script_kill()

        *done, killed, last = replies.result()
    assert [*done, last] == [1, 2, 3]
    assert "killed by user with SCRIPT KILL. Nothing of it was done" in str(killed)


def test_script_kill_cannot_stop_a_function_even_in_a_pipeline_of_scripts(
    client: redis.Redis, server: TCPServer
) -> None:
    client.function_load(
        "#!lua name=lib\nredis.register_function('endless', function() while true do end end)"
    )
    with ThreadPoolExecutor(1) as threads:
        replies = threads.submit(together, client, SCRIPT, ("FCALL", "endless", 0), SCRIPT)
        eventually(lambda: runs(server, "FCALL"), "it takes long")
        with pytest.raises(redis.ResponseError, match="You can only call FUNCTION KILL"):
            client.script_kill()
        assert client.execute_command("FUNCTION KILL")  # type: ignore[no-untyped-call]

        assert [replies.result()[at] for at in (0, 2)] == [1, 2]


def test_maxmemory_is_enforced_for_each_command_in_a_pipeline_with_scripts(
    client: redis.Redis,
) -> None:
    client.set("a", "x" * 1000)
    client.config_set("maxmemory", client.info("memory")["used_memory"])

    replies = together(
        client,
        ("SET", "b", 1),
        SCRIPT,
        ("STRLEN", "a"),
        MULTI,
        ("INCR", "b"),
        EXEC,
        ("DEL", "a"),
        SCRIPT,
    )

    codes = [str(reply).partition(" ")[0] for reply in replies]
    assert codes == ["command", "command", "1000", "OK", "command", "Transaction", "1", "1"], (
        replies
    )
