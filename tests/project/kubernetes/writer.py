"""The application: it counts and appends through kv-proxy until SIGTERM, and never retries.

It runs in the image, so it needs only the standard library. It prints each round's number, and
ends with a traceback at the first error, lost write or duplicate. It logs in again when its
password changes.
"""

import signal
import socket
import time
from pathlib import Path


def call(stream, *words):
    stream.write(f"*{len(words)}\r\n")
    stream.writelines(f"${len(str(word))}\r\n{word}\r\n" for word in words)
    stream.flush()
    return read(stream)


def read(stream):
    line = stream.readline().strip()
    assert line[:1] in ("+", ":", "$", "*"), line or "the connection was closed"
    if line[0] == "*":
        return [read(stream) for _ in range(int(line[1:]))]
    return stream.readline().strip() if line[0] == "$" else line[1:]


def main():
    signals, password, number, longest_s = [], None, 0, 0.0
    signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
    while not signals:
        if (current := Path("/etc/application/password").read_text()) != password:
            password = current
            stream = socket.create_connection(("127.0.0.1", 6379)).makefile("rw", newline="\n")
            call(stream, "AUTH", password)
            print("logged in", flush=True)
        number, began_s = number + 1, time.monotonic()
        replies = call(stream, "INCR", "counter"), call(stream, "RPUSH", "numbers", number)
        assert replies == (str(number), str(number)), f"round {number} got {replies}"
        longest_s = max(longest_s, time.monotonic() - began_s)
        print(number, flush=True)
        time.sleep(0.2)
    time.sleep(2)  # a sidecar that got SIGTERM too would be gone
    assert call(stream, "LRANGE", "numbers", 0, -1) == [str(n + 1) for n in range(number)]
    print(f"All {number} rounds are there, once. The longest took {longest_s:.1f} s.", flush=True)


if __name__ == "__main__":
    main()
