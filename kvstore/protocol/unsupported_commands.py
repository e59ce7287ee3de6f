"""Names of the commands and modules of Redis and Valkey that this server does not have.

ACL rules may name them (``kvstore/node/access/command_rules.py``), and errors explain them. When a command is
added to this server, remove it from MISSING_COMMANDS.
"""

from collections.abc import Mapping
from typing import Final

from kvstore.text import manual_links


def _categories_by_name(table: Mapping[str, str]) -> dict[str, frozenset[str]]:
    return {
        name: frozenset(categories.split())
        for categories, names in table.items()
        for name in names.split()
    }


# Missing commands of Redis 7.4, with their ACL categories.
_MISSING_FROM_REDIS_7: Final = _categories_by_name(
    {
        "admin slow dangerous": "DEBUG REPLICAOF SHUTDOWN SLAVEOF",
        "keyspace write slow dangerous": "MIGRATE",
        "read fast": "LOLWUT",
    }
)
# Commands and subcommands that this server lacks, and that are newer than Redis 7.0. The list was
# taken from the output of COMMAND in Redis 8.8 and Valkey 9.1.
_ADDED_LATER: Final = _categories_by_name(
    {
        "array read fast": "ARCOUNT ARGET ARLEN ARMGET ARNEXT",
        "array read slow": "ARGETRANGE ARGREP ARINFO ARLASTITEMS AROP ARSCAN",
        "array write fast": "ARDEL ARINSERT ARMSET ARSEEK ARSET",
        "array write slow": "ARDELRANGE ARRING",
        "stream write fast": "XCFGSET XIDMPRECORD",
        "keyspace read slow": "CLUSTERSCAN",
        "keyspace write slow dangerous": "TRIMSLOTS",
        "keyspace write admin slow dangerous": "CLUSTER|FLUSHSLOT",
        "connection slow": "CLIENT|CAPA CLIENT|IMPORT-SOURCE",
        "slow": "CLUSTER|SLOT-STATS COMMANDLOG COMMANDLOG|HELP HOTKEYS HOTKEYS|HELP",
        "admin slow dangerous": (
            "CLUSTER|CANCELSLOTMIGRATIONS CLUSTER|GETSLOTMIGRATIONS CLUSTER|MIGRATESLOTS "
            "CLUSTER|MIGRATION CLUSTER|SYNCSLOTS COMMANDLOG|GET COMMANDLOG|LEN COMMANDLOG|RESET "
            "HOTKEYS|GET HOTKEYS|RESET HOTKEYS|START HOTKEYS|STOP"
        ),
        "": (
            "VADD VCARD VDIM VEMB VGETATTR VINFO VISMEMBER VLINKS VRANDMEMBER VRANGE VREM VSETATTR "
            "VSIM"
        ),
    }
)
MISSING_COMMANDS: Final[Mapping[str, frozenset[str]]] = _MISSING_FROM_REDIS_7 | _ADDED_LATER
# MISSING_COMMANDS without its entries for subcommands, whose names contain a ``|``.
MISSING_TOP_LEVEL_COMMANDS: Final = {
    name: each for name, each in MISSING_COMMANDS.items() if "|" not in name
}
# The ACL categories of the modules that come with Redis 8 or Valkey.
MODULE_CATEGORIES: Final = frozenset(
    ("json", "search", "timeseries", "bloom", "cuckoo", "cms", "topk", "tdigest")
)
# The modules that come with Redis 8, by the prefix of their commands.
_MODULES: Final = {
    b"JSON": "JSON",
    b"FT": "search",
    b"TS": "time series",
    b"BF": "Bloom filters",
    b"CF": "cuckoo filters",
    b"CMS": "count-min sketches",
    b"TOPK": "top-k sketches",
    b"TDIGEST": "t-digests",
}


def module_hint(name: bytes) -> str:
    """The text to append to the error for an unknown command; "" unless a Redis module has it."""
    prefix, dot, _ = name.partition(b".")
    module = _MODULES.get(prefix.upper()) if dot else None
    if module is None:
        return ""
    return f"- this server does not have the Redis module for {module}: see {manual_links.MISSING}"
