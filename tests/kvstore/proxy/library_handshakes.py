"""What Redis libraries send when they connect, and then run one ``GET page``.

Each library was recorded by a relay in front of a node. The relay delayed the replies by 50 ms, so
a packet here is all that the library sent before it waited for a reply. The words have the
library's own spelling. The node answered ``CLIENT MAINT_NOTIFICATIONS`` with an error, which all
libraries ignored.

The versions were redis-py 8.2.1, ioredis 6.2.0, node-redis 6.4.0, valkey-glide-sync 2.7.0 and
phpredis 5.3.7. Each had its defaults, except for what its label says:

- "with a login" is the user ``ann``, the password ``secret`` and database 3.
- "in RESP2" sets the option ``protocol`` to 2.
- "without the ready check" is ``enableReadyCheck: false``.
- "without awaiting connect" calls ``get`` before the promise of ``connect`` has resolved. Only then
  did a library pipeline the GET with its handshake.
"""

# Maps a label to the packets in order. A packet is a list of commands.
HANDSHAKES: dict[str, list[list[str]]] = {
    "redis-py 8.2": [
        ["HELLO 3"],
        [
            "CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip",
            "CLIENT SETINFO LIB-NAME redis-py",
            "CLIENT SETINFO LIB-VER 8.2.1",
        ],
        ["GET page"],
    ],
    "redis-py 8.2 with a login": [
        ["HELLO 3 AUTH ann secret"],
        [
            "CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip",
            "CLIENT SETINFO LIB-NAME redis-py",
            "CLIENT SETINFO LIB-VER 8.2.1",
            "SELECT 3",
        ],
        ["GET page"],
    ],
    "redis-py 8.2 for asyncio": [
        ["HELLO 3"],
        ["CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip"],
        ["CLIENT SETINFO LIB-NAME redis-py", "CLIENT SETINFO LIB-VER 8.2.1"],
        ["GET page"],
    ],
    "redis-py 8.2 for asyncio with a login": [
        ["HELLO 3 AUTH ann secret"],
        ["CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip"],
        ["CLIENT SETINFO LIB-NAME redis-py", "CLIENT SETINFO LIB-VER 8.2.1", "SELECT 3"],
        ["GET page"],
    ],
    "redis-py 8.2 in RESP2": [
        ["CLIENT SETINFO LIB-NAME redis-py", "CLIENT SETINFO LIB-VER 8.2.1"],
        ["GET page"],
    ],
    "redis-py 8.2 in RESP2 with a login": [
        ["AUTH ann secret"],
        ["CLIENT SETINFO LIB-NAME redis-py", "CLIENT SETINFO LIB-VER 8.2.1", "SELECT 3"],
        ["GET page"],
    ],
    "ioredis 6.2": [
        [
            "hello 3",
            "client SETINFO LIB-VER 6.2.0",
            "client SETINFO LIB-NAME ioredis",
            "client MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip",
        ],
        ["info"],
        ["get page"],
    ],
    "ioredis 6.2 with a login": [
        [
            "hello 3 AUTH ann secret",
            "select 3",
            "client SETINFO LIB-VER 6.2.0",
            "client SETINFO LIB-NAME ioredis",
            "client MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip",
        ],
        ["info"],
        ["get page"],
    ],
    "ioredis 6.2 without the ready check": [
        [
            "hello 3",
            "client SETINFO LIB-VER 6.2.0",
            "client SETINFO LIB-NAME ioredis",
            "client MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip",
        ],
        ["get page"],
    ],
    "ioredis 6.2 without the ready check, with a login": [
        [
            "hello 3 AUTH ann secret",
            "select 3",
            "client SETINFO LIB-VER 6.2.0",
            "client SETINFO LIB-NAME ioredis",
            "client MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip",
        ],
        ["get page"],
    ],
    "ioredis 6.2 in RESP2": [
        ["client SETINFO LIB-VER 6.2.0", "client SETINFO LIB-NAME ioredis"],
        ["info"],
        ["get page"],
    ],
    "ioredis 6.2 in RESP2 with a login": [
        [
            "auth ann secret",
            "select 3",
            "client SETINFO LIB-VER 6.2.0",
            "client SETINFO LIB-NAME ioredis",
        ],
        ["info"],
        ["get page"],
    ],
    "node-redis 6.4": [
        [
            "HELLO 3",
            "CLIENT SETINFO LIB-VER 6.4.0",
            "CLIENT SETINFO LIB-NAME node-redis",
            "CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type external-ip",
        ],
        ["GET page"],
    ],
    "node-redis 6.4 with a login": [
        [
            "HELLO 3 AUTH ann secret",
            "SELECT 3",
            "CLIENT SETINFO LIB-VER 6.4.0",
            "CLIENT SETINFO LIB-NAME node-redis",
            "CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type external-ip",
        ],
        ["GET page"],
    ],
    "node-redis 6.4 without awaiting connect": [
        [
            "HELLO 3",
            "CLIENT SETINFO LIB-VER 6.4.0",
            "CLIENT SETINFO LIB-NAME node-redis",
            "CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type external-ip",
            "GET page",
        ]
    ],
    "node-redis 6.4 without awaiting connect, with a login": [
        [
            "HELLO 3 AUTH ann secret",
            "SELECT 3",
            "CLIENT SETINFO LIB-VER 6.4.0",
            "CLIENT SETINFO LIB-NAME node-redis",
            "CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type external-ip",
            "GET page",
        ]
    ],
    "valkey-glide 2.7": [
        ["HELLO 3"],
        ["CLIENT SETINFO LIB-NAME GlidePySync", "CLIENT SETINFO LIB-VER 0.1.0"],
        ["INFO REPLICATION"],
        ["GET page"],
    ],
    "valkey-glide 2.7 with a login": [
        ["HELLO 3 AUTH ann secret"],
        ["SELECT 3"],
        ["CLIENT SETINFO LIB-NAME GlidePySync", "CLIENT SETINFO LIB-VER 0.1.0"],
        ["INFO REPLICATION"],
        ["GET page"],
    ],
    "phpredis 5.3": [["GET page"]],
    "phpredis 5.3 with a login": [["AUTH ann secret"], ["SELECT 3"], ["GET page"]],
}
