"""Records a sample data directory with the server of an earlier commit, for the upgrade tests.

    git worktree add ../earlier COMMIT
    python tests/compatibility/releases/make_data.py ../earlier COMMIT

A single node gets the sample commands below. After it has saved its state, it gets ``LAST``, and
writes a backup, for which it saves again. Then it gets a few more writes, and is killed. So the
directory has both a saved state and a log with later writes. A second backup comes from another
node, which has a password.

To record an earlier release again, use the script from the commit that added its data.
"""

import json
import os
import signal
import socket
import struct
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

PORT: Final = 7391
BACKUP: Final = "monday.kv"
BACKUP_WITH_PASSWORD: Final = "tuesday.kv"
SAVE_S: Final = 65  # Long enough for a node to save its state, which it does after a minute.
RECORD_S: Final = 5  # Long enough for a primary to record that it has a password.

# This module patches the node so that its saved state keeps a range tombstone. Normally a tombstone
# is written only on a nearly full disk, and compaction removes it right after the save.
SITECUSTOMIZE: Final = """
from kvstore.node.persistence import state_db, state_schema

compact = state_db.StateDb._compact_in_place
state_db.StateDb._is_short_of_space = lambda db: True
state_db.StateDb._copy_remaining = lambda db, *args: False
state_db.StateDb._compact_in_place = lambda db, *args, **options: (
    state_schema.cleared_databases(db._connection) or compact(db, *args, **options)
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
# The oldest release (4b0cb43) refuses these commands, except for the SET.
NEWER: Final = """
SELECT 3
SET capital Paris
SELECT 0
ACL SETUSER ada on >lovelace ~city +@read
"""
# The two oldest releases (4b0cb43 and e7266ee) refuse these commands.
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
# Releases before commit db8d712 refuse these commands.
LEVEL_7: Final = f"""
SELECT 17
SET far away
SELECT 0
ACL SETUSER bob on >builder (%R~city +get)
CONFIG SET maxmemory-policy volatile-ttl
SET chunked {"chunk " * 200_000}
"""
# Releases before commit 71388c47 refuse these commands.
LEVEL_8: Final = """
XADD jobs 1-1 field one
XGROUP CREATE jobs group 0
XREADGROUP GROUP group ada STREAMS jobs >
XNACK jobs group FAIL IDS 1 1-1
ACL SETUSER eve on nopass ~* +delifeq
"""
# Releases before commit b0c9e748 do not store the pause, and refuse these ACL rules.
LEVEL_9: Final = """
CLIENT PAUSE 1 WRITE
ACL SETUSER ops on nopass +top +memory|overview
"""
# Releases before commit 87558be4 refuse this ACL rule.
LEVEL_10: Final = """
ACL SETUSER sidecar on nopass +once|proxy
"""
# Releases before commit 83ae68c7 refuse these ACL rules.
LEVEL_11: Final = """
ACL SETUSER library on nopass +once|fence +once|script +once|scripts
"""
# Level 12 adds these to the state: the file that a user was imported from, the swaps in the creation
# log, and a consumer that was seen but never active.
LEVEL_12: Final = """
ACL SETUSER imported on nopass +versions +mrestore
ACL LOAD /etc/users.acl digest - imported
SELECT 6
SET swapped 1
SWAPDB 6 7
SELECT 0
XADD polled 1-1 field one
XGROUP CREATE polled group $
XREADGROUP GROUP group ada STREAMS polled >
RPUSH popped taken left
PEXPIREAT popped 4102444800000
"""
# These connections stay open, so that the state has their subscriptions, and a pop that its client
# has not acknowledged. The second subscriber is resumable.
OPEN_CONNECTIONS: Final = (
    ("SUBSCRIBE news; PSUBSCRIBE n*",),
    ("ONCE HELLO", "ONCE POSITIONS; SSUBSCRIBE news"),
    ("ONCE HELLO", "ONCE BATCH 69 {batch} 1; BLPOP popped 0"),
)
# The argument of MRESTORE for the string "packed", and for a list with the element "a".
PACKED: Final = struct.pack("<Q?I6sQ?I4s", 0, False, 6, b"packed", 0, True, 4, b"\1\1\1a")
BATCH_SESSION: Final = b"68"
SCRIPT: Final = b"return 'loaded'"
# This is sent in RESP, because the text protocol can't carry a line break.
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
# The log has this pipeline's reads between its writes.
LAST_PIPELINE: Final = "INCR piped; GET piped; PUBLISH news hello; VERSIONS piped; INCR piped"


def main(program: str, commit: str) -> None:
    with tempfile.TemporaryDirectory() as folder, ExitStack() as connections:
        data = Path(folder, "data")
        Path(folder, "sitecustomize.py").write_text(SITECUSTOMIZE)

        def manage(*arguments: str, data: Path = data) -> None:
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
            send_lines(LEVEL_12)
            send(b"FUNCTION", b"LOAD", LIBRARY)
            send(b"SCRIPT", b"LOAD", SCRIPT)
            send_batch()
            time.sleep(SAVE_S)
            send_lines(LAST, session)
            for pipelines in OPEN_CONNECTIONS:
                connections.enter_context(send_pipelines(*pipelines))
            send_lines("PEXPIREAT popped 4102444800001")
            manage("backup", str(data / BACKUP))
            send(b"MRESTORE", b"2", b"restored", b"restored list", PACKED)
            send_pipelines(LAST_PIPELINE).close()
        finally:
            os.kill(int((data / "node1" / "lock").read_text()), signal.SIGKILL)
        locked, password = Path(folder, "locked"), Path(folder, "password")
        password.write_text("the password of this sample")
        flags = "--nodes=1", f"--base-port={PORT}", "--", f"--password-file={password}"
        manage("--action=start", *flags, data=locked)
        try:
            time.sleep(RECORD_S)
            manage("backup", str(data / BACKUP_WITH_PASSWORD), data=locked)
        finally:
            manage("--action=stop", data=locked)
        # Keep this machine's temporary path out of the archive.
        for path in data.glob("node1/cluster-secret-path"):
            path.write_text(path.read_text().replace(folder, "/nonexistent"))
        with tarfile.open(Path(__file__).with_name(f"{commit}.tar.xz"), "w:xz") as packed:
            for name in ("cluster.json", "node1", BACKUP, BACKUP_WITH_PASSWORD):
                packed.add(data / name, name)


def send_lines(lines: str, session: int = 0) -> int:
    """Send these text protocol lines to the node, and return the id of the opened session."""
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


def send_pipelines(*pipelines: str) -> socket.socket:
    """Send each pipeline in RESP, wait a second for its replies, and return the open connection."""
    sock = socket.create_connection(("127.0.0.1", PORT))
    for pipeline in pipelines:
        lines = pipeline.format(batch=time.time_ns()).encode().split(b";")
        sock.sendall(b"".join(encoded(*line.split()) for line in lines))
        time.sleep(1)
        replies = sock.recv(10_000)
        assert b"\n-" not in b"\n" + replies, replies
    return sock


def send_batch() -> None:
    """Increment ``once`` in a batch session, if supported. Store the batch id in ``batch``."""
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
