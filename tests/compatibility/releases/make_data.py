"""Makes the data directories in this folder, with the programs of an earlier commit.

    git worktree add ../earlier COMMIT
    python tests/compatibility/releases/make_data.py ../earlier COMMIT

A cluster of one node is sent ``FIRST``. When its state is saved, it is sent ``LAST``, writes a
backup, and is killed. So there is a saved state, and behind it a log that was never closed.
From 83ae68c7 on, the state has a range tombstone too.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Final

PORT: Final = 7391
BACKUP: Final = "monday.kv"
SAVE_S: Final = 65  # nodes save a state that is a minute old

# A range tombstone is written only on a disk that is filling up, and lasts until the compaction that
# follows the save. With this module, the file stays as a crash between the two leaves it.
# It runs in earlier commits, so it uses their import paths, which later commits keep as aliases.
SITECUSTOMIZE: Final = """
try:
    from kvstore.state import in_place_compaction, state_db, state_schema
except ImportError:  # before 83ae68c7
    pass
else:
    compact = state_db.StateDb._compact_in_place
    state_db.StateDb._is_short_of_space = lambda db: True
    state_db.StateDb._copy_remaining = lambda db, *args: False
    state_db.StateDb._compact_in_place = lambda db, *args: (
        state_schema.cleared_databases(db._connection) or compact(db, *args)
    )
"""
FLUSHED: Final = """
SELECT 5
MSET flushed 1 again old
SAVE
FLUSHDB
SET again new
SELECT 0
"""
FIRST: Final = """
SET city {"name": "Berlin",  "rent": 19.90}
SET umlaut Grüße
SET visits 41
SESSION OPEN
SESSION DO {session} 1 1 INCR visits
PSETEX brief 1 gone
SET late soon
PEXPIREAT late 4102444800000
SET deleted x
"""
# 4b0cb43 refuses this, except for the second line.
NEWER: Final = """
SELECT 3
SET capital Paris
SELECT 0
ACL SETUSER ada on >lovelace ~city +@read
"""
# These are refused by 4b0cb43 and e7266ee.
COLLECTIONS: Final = """
HSET hash f 1 g 2
HPEXPIREAT hash 4102444800000 FIELDS 1 g
RPUSH list a b c
SADD set a b
ZADD zset 1 a 2.5 b
XADD stream 1-1 field one
XADD stream 2-1 field two
XGROUP CREATE stream group 0
XREADGROUP GROUP group ada COUNT 1 STREAMS stream >
SETRANGE long 100000 end
"""
# These are refused before db8d712.
LEVEL_7: Final = f"""
SELECT 17
SET far away
SELECT 0
ACL SETUSER bob on >builder (%R~city +get)
CONFIG SET maxmemory-policy volatile-ttl
SET chunked {"chunk " * 200_000}
"""
# These are refused before 71388c47.
LEVEL_8: Final = """
XADD jobs 1-1 field one
XGROUP CREATE jobs group 0
XREADGROUP GROUP group ada STREAMS jobs >
XNACK jobs group FAIL IDS 1 1-1
ACL SETUSER eve on nopass ~* +delifeq
"""
# Before b0c9e748 the state has no pause, and the rules are refused.
LEVEL_9: Final = """
CLIENT PAUSE 1 WRITE
ACL SETUSER ops on nopass +top +memory|overview
"""
# Before 87558be4 the rule is refused.
LEVEL_10: Final = """
ACL SETUSER sidecar on nopass +once|proxy
"""
# Before 83ae68c7 the rules are refused.
LEVEL_11: Final = """
ACL SETUSER library on nopass +once|fence +once|script +once|scripts
"""
BATCH_SESSION: Final = b"68"
SCRIPT: Final = b"return 'loaded'"
# In Redis' protocol, as it has more than one line.
LIBRARY: Final = b"#!lua name=lib\nredis.register_function('one', function() return 1 end)"
LAST: Final = """
DEL deleted
RPUSH list d
XACK stream group 1-1
XREADGROUP GROUP group ada COUNT 1 STREAMS stream >
SET behind the state
APPEND umlaut !
SESSION DO {session} 2 1 INCRBY visits 8
SET session {session}
"""


def main(program: str, commit: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder, "data")
        Path(folder, "sitecustomize.py").write_text(SITECUSTOMIZE)

        def manage(*arguments: str) -> None:
            command = [sys.executable, f"{program}/cluster_manager.py", f"--data-dir={data}"]
            environ = {**os.environ, "HOME": folder, "KV_DATABASES": "20"}
            environ["PYTHONPATH"] = os.pathsep.join((folder, os.path.abspath(program)))
            subprocess.run([*command, *arguments], env=environ, check=True)

        manage("--action=start", "--nodes=1", f"--base-port={PORT}")
        try:
            send_lines(FLUSHED)
            session = send_lines(
                FIRST + NEWER + COLLECTIONS + LEVEL_7 + LEVEL_8 + LEVEL_9 + LEVEL_10 + LEVEL_11
            )
            send(b"FUNCTION", b"LOAD", LIBRARY)
            send(b"SCRIPT", b"LOAD", SCRIPT)
            send_batch()
            time.sleep(SAVE_S)
            send_lines(LAST, session)
            manage("--action=backup", f"--to={data / BACKUP}")
        finally:
            os.kill(int((data / "node1" / "lock").read_text()), signal.SIGKILL)
        for path in data.glob("node1/cluster-secret-path"):  # it names this machine's folder
            path.write_text(path.read_text().replace(folder, "/nonexistent"))
        with tarfile.open(Path(__file__).with_name(f"{commit}.tar.xz"), "w:xz") as packed:
            for name in ("cluster.json", "node1", BACKUP):
                packed.add(data / name, name)


def send_lines(lines: str, session: int = 0) -> int:
    """Have the node execute these lines; returns the session that was opened."""
    with socket.create_connection(("127.0.0.1", PORT)) as sock, sock.makefile("rw") as file:
        for line in filter(None, lines.splitlines()):
            file.write(line.replace("{session}", str(session)) + "\n")
            file.flush()
            session = json.loads(file.readline()).get("session", session)
    return session


def encoded(*argv: bytes) -> bytes:
    return b"*%d\r\n" % len(argv) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in argv)


def send(*argv: bytes) -> None:
    """Send a command in RESP. An older node may refuse it."""
    with socket.create_connection(("127.0.0.1", PORT)) as sock:
        sock.sendall(encoded(*argv))
        sock.recv(1000)


def send_batch() -> None:
    """Increment ``once`` in a batch session, if the node has those. The key ``batch`` has its number."""
    with socket.create_connection(("127.0.0.1", PORT)) as sock, sock.makefile("rb") as replies:
        sock.sendall(encoded(b"ONCE", b"HELLO"))
        if (reply := replies.readline()).startswith(b":"):
            batch = b"%d" % int(reply[1:])
            sock.sendall(encoded(b"ONCE", b"BATCH", BATCH_SESSION, batch, b"1"))
            sock.sendall(encoded(b"INCR", b"once"))
            replies.readline()
            send(b"SET", b"batch", batch)


if __name__ == "__main__":
    main(*sys.argv[1:])
