"""Specs of the connection, server and cluster commands, and of the internal log commands.

Their functions are in ``kvstore/service/`` and ``kvstore/state/store.py``, which the client library
does not import. Commands on keys are declared with their functions: see
``kvstore/data/engine/command_declaration.py``.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from kvstore.protocol.command_spec import ALL_KEYS, NO_KEYS, ONE_KEY, CommandSpec
from kvstore.protocol.keyless_command_checks import (
    check_bgsave,
    check_channel,
    check_channels,
    check_once,
    check_ping,
    check_publish,
    check_session,
    parse_waitaof,
    validate_eval_numkeys,
)

_generic = partial(CommandSpec, "generic")
_session = partial(CommandSpec, "session")
_connection = partial(CommandSpec, "connection")
_transaction = partial(CommandSpec, "transactions")
_pubsub = partial(CommandSpec, "pubsub")
_scripting = partial(CommandSpec, "scripting")
_server = partial(CommandSpec, "server")
_KV_VERSION: Final = "kv-0.1"  # commands that Redis does not have

# fmt: off
TABLE: Final = (
    _session("SESSION subcommand [argument ...]", -2, "write frees", NO_KEYS, _KV_VERSION,
             "Makes a write safe to repeat: OPEN; DO id serial first-unanswered-serial command; "
             "CLOSE id.",
             subcommands="CLOSE DO OPEN", check=check_session),
    _session("ONCE subcommand [argument ...]", -2, "write frees resp immediate unpaused", NO_KEYS,
             "kv-0.7",
             "Makes a connection's requests safe to repeat, for kvstore.redis: HELLO; BATCH session "
             "batch count; RESUME session batch attempt position count; FAILWATCH; ACK session batch; "
             "ID; PROBE READ|LOCAL token...; NODES.",
             subcommands="ACK BATCH FAILWATCH HELLO ID NODES PROBE RESUME",
             node_subcommands="BATCH FAILWATCH HELLO ID NODES PROBE RESUME", check=check_once, level=8),
    _transaction("MULTI", 1, "fast immediate on_loop", NO_KEYS, "1.2.0",
                 "Begins a transaction: the next commands are queued until EXEC."),
    _transaction("EXEC", 1, "immediate on_loop", NO_KEYS, "1.2.0",
                 "Executes all commands since MULTI at once. Returns null if a watched key has "
                 "changed."),
    _transaction("DISCARD", 1, "fast immediate on_loop", NO_KEYS, "2.0.0",
                 "Cancels the transaction: drops all commands since MULTI."),
    _transaction("WATCH key [key ...]", -2, "fast immediate", ALL_KEYS, "2.2.0",
                 "Cancels the next EXEC if one of the keys changes before it.",
                 key_flags="RO"),
    _transaction("UNWATCH", 1, "fast on_loop", NO_KEYS, "2.2.0",
                 "Stops watching all keys."),
    _scripting("EVAL script numkeys [key ...] [arg ...]", -3, "script resp", NO_KEYS, "2.6.0",
               "Runs a Lua script atomically.",
               level=4, check=validate_eval_numkeys),
    _scripting("EVALSHA sha1 numkeys [key ...] [arg ...]", -3, "script resp", NO_KEYS, "2.6.0",
               "Like EVAL, for a script that the server has already.",
               level=4, check=validate_eval_numkeys),
    _scripting("EVAL_RO script numkeys [key ...] [arg ...]", -3, "script resp", NO_KEYS, "7.0.0",
               "Like EVAL, but the script can only read.",
               level=4, check=validate_eval_numkeys),
    _scripting("EVALSHA_RO sha1 numkeys [key ...] [arg ...]", -3, "script resp", NO_KEYS, "7.0.0",
               "Like EVALSHA, but the script can only read.",
               level=4, check=validate_eval_numkeys),
    _scripting("FCALL function numkeys [key ...] [arg ...]", -3, "script resp", NO_KEYS, "7.0.0",
               "Calls a function of a loaded library.",
               level=6, check=validate_eval_numkeys),
    _scripting("FCALL_RO function numkeys [key ...] [arg ...]", -3, "script resp", NO_KEYS, "7.0.0",
               "Like FCALL, but the function can only read.",
               level=6, check=validate_eval_numkeys),
    _scripting("SCRIPT subcommand [argument ...]", -2, "resp", NO_KEYS, "2.6.0",
               "Manages this node's scripts: EXISTS, FLUSH, KILL or LOAD.",
               subcommands="DEBUG EXISTS FLUSH HELP KILL LOAD"),
    _scripting("FUNCTION subcommand [argument ...]", -2, "resp", NO_KEYS, "7.0.0",
               "Manages the libraries of functions, which all nodes share: LOAD, LIST, DELETE "
               "and others.",
               subcommands="DELETE DUMP FLUSH HELP KILL LIST LOAD RESTORE STATS",
               write_subcommands="DELETE FLUSH LOAD RESTORE"),
    _connection("PING [message]", -1, "fast short asks on_loop", NO_KEYS, "1.0.0",
                "Returns PONG, or the message.",
                check=check_ping),
    _connection("ECHO message", 2, "fast short asks on_loop", NO_KEYS, "1.0.0",
                "Returns the message."),
    _connection("HELLO [2|3 [AUTH user password] [SETNAME name]]",
                -1, "fast resp no_auth on_loop", NO_KEYS, "6.0.0",
                "Selects RESP2 or RESP3. Returns facts about the server."),
    _connection("AUTH [user] password", -2, "fast no_auth on_loop", NO_KEYS, "1.0.0",
                "Logs in.",
                visible_args=1),
    _connection("SELECT index", 2, "fast on_loop", NO_KEYS, "1.0.0",
                "Selects one of the databases: 0 to 15, or more with `--databases`."),
    _connection("CLIENT subcommand [argument ...]", -2, "on_loop", NO_KEYS, "2.4.0",
                "Lists, names, pauses or closes connections.",
                subcommands=("CACHING GETNAME GETREDIR HELP ID INFO KILL LIST NO-EVICT NO-TOUCH "
                             "PAUSE REPLY SETINFO SETNAME TRACKING TRACKINGINFO UNBLOCK UNPAUSE"),
                admin_subcommands="KILL LIST NO-EVICT PAUSE UNBLOCK UNPAUSE",
                blocking_subcommands=("CACHING KILL LIST PAUSE REPLY TRACKING TRACKINGINFO "
                                      "UNBLOCK UNPAUSE")),
    _connection("READONLY", 1, "fast on_loop", NO_KEYS, "3.0.0",
                "Lets a secondary answer this connection's reads."),
    _connection("READWRITE", 1, "fast on_loop", NO_KEYS, "3.0.0",
                "Cancels READONLY."),
    _connection("ASKING", 1, "fast short resp on_loop", NO_KEYS, "3.0.0",
                "Returns OK. Cluster clients send it after an ASK, which this server never "
                "answers."),
    _connection("RESET", 1, "fast immediate no_auth on_loop", NO_KEYS, "6.2.0",
                "Resets the connection to its initial state."),
    _connection("QUIT", -1, "fast immediate no_auth asks on_loop", NO_KEYS, "1.0.0",
                "Closes the connection."),
    _pubsub("SUBSCRIBE channel [channel ...]", -2, "subscribes resp", NO_KEYS, "2.0.0",
            "Subscribes to channels.",
            check=check_channels),
    _pubsub("UNSUBSCRIBE [channel ...]", -1, "subscribes resp", NO_KEYS, "2.0.0",
            "Unsubscribes from these channels, or from all."),
    _pubsub("PSUBSCRIBE pattern [pattern ...]", -2, "subscribes resp", NO_KEYS, "2.0.0",
            "Subscribes to all channels that match a glob pattern."),
    _pubsub("PUNSUBSCRIBE [pattern ...]", -1, "subscribes resp", NO_KEYS, "2.0.0",
            "Unsubscribes from these patterns, or from all."),
    _pubsub("SSUBSCRIBE channel [channel ...]", -2, "subscribes resp", ALL_KEYS, "7.0.0",
            "Subscribes to shard channels.",
            check=check_channels),
    _pubsub("SUNSUBSCRIBE [channel ...]", -1, "subscribes resp", ALL_KEYS, "7.0.0",
            "Unsubscribes from these shard channels, or from all."),
    _pubsub("PUBLISH channel message", 3, "fast primary short on_loop", NO_KEYS, "2.0.0",
            "Sends a message to a channel. Returns the number of subscribers.",
            check=check_publish),
    _pubsub("SPUBLISH channel message", 3, "fast primary short on_loop", ONE_KEY, "7.0.0",
            "Like PUBLISH, for a shard channel.",
            check=check_channel),
    _pubsub("PUBSUB subcommand [argument ...]", -2, "", NO_KEYS, "2.8.0",
            "Shows which channels have subscribers at this node.",
            subcommands="CHANNELS HELP NUMPAT NUMSUB SHARDCHANNELS SHARDNUMSUB"),
    _pubsub("FOLLOW pattern [pattern ...] [SINCE revision]", -2, "subscribes", NO_KEYS, _KV_VERSION,
            "Streams changes of the matching keys: new ones, or all after a revision. With SINCE "
            "0, all existing keys come first.",
            extra_categories="read"),
    _server("STATUS", 1, "unpaused asks", NO_KEYS, _KV_VERSION,
            "Shows this node's role, health, log and data."),
    _server("CLUSTER [subcommand [argument ...]]", -1, "unpaused asks", NO_KEYS, "3.0.0",
            "Like STATUS, with all members. With a subcommand, answers as Redis Cluster does.",
            subcommands=("ADDSLOTS ADDSLOTSRANGE BUMPEPOCH COUNT-FAILURE-REPORTS "
                         "COUNTKEYSINSLOT DELSLOTS DELSLOTSRANGE FAILOVER FLUSHSLOTS FORGET "
                         "GETKEYSINSLOT HELP INFO KEYSLOT LINKS MEET MYID NODES REPLICAS "
                         "REPLICATE RESET SAVECONFIG SET-CONFIG-EPOCH SETSLOT SHARDS SLAVES "
                         "SLOTS"),
            admin_subcommands=("ADDSLOTS ADDSLOTSRANGE BUMPEPOCH COUNT-FAILURE-REPORTS DELSLOTS "
                               "DELSLOTSRANGE FAILOVER FLUSHSLOTS FORGET MEET REPLICAS REPLICATE "
                               "RESET SAVECONFIG SET-CONFIG-EPOCH SETSLOT SLAVES"),
            line_help=("CLUSTER", "Like STATUS, with all members.")),
    _server("SENTINEL subcommand [argument ...]", -2, "resp unpaused", NO_KEYS, "2.8.4",
            "Tells clients where the master is, as Redis Sentinel does.",
            visible_args=3,
            subcommands=("CKQUORUM GET-MASTER-ADDR-BY-NAME HELP MASTER MASTERS MYID REPLICAS "
                         "SENTINELS SLAVES")),
    _server("MEMBER subcommand [argument ...]", -2, "admin unpaused", NO_KEYS, _KV_VERSION,
            "Manages the nodes of the cluster: LIST, ADD or REMOVE.",
            subcommands="ADD JOIN LIST REMOVE"),
    _server("FAILOVER [TO node-id]", -1, "admin unpaused", NO_KEYS, _KV_VERSION,
            "Makes another voter the primary, without waiting for an election timeout."),
    _server("HANDOVER subcommand [argument ...]", -2, "admin copies resp unpaused", NO_KEYS, _KV_VERSION,
            "Migrates all keys to another store. Used by kv-cluster move.",
            subcommands="CHANGED END FINISH HELP MISSING READ RETURN SCAN SHOW STOP"),
    _server("BACKUP [WHOLE]", -1, "admin copies lines unpaused", NO_KEYS, _KV_VERSION,
            "Sends a backup, then closes the connection. WHOLE adds the rest of the node's log."),
    _server("HELP [command|@group]", -1, "unpaused asks", NO_KEYS, _KV_VERSION,
            "Explains all commands, one of them, or a group such as @hash."),
    _server("INFO [section ...]", -1, "asks", NO_KEYS, "1.0.0",
            "Returns the server's statistics as text.",
            extra_categories="dangerous"),
    _server("ROLE", 1, "fast asks", NO_KEYS, "2.8.12",
            "Returns whether this node is the master or a replica, and of which master.",
            extra_categories="admin dangerous"),
    _server("COMMAND [subcommand [argument ...]]", -1, "asks", NO_KEYS, "2.8.13",
            "Describes the commands, for client libraries.",
            extra_categories="connection", subcommands="COUNT DOCS GETKEYS GETKEYSANDFLAGS HELP INFO LIST"),
    _server("CONFIG subcommand [argument ...]", -2, "admin", NO_KEYS, "2.0.0",
            "Reads and changes settings.",
            visible_args=3, subcommands="GET HELP RESETSTAT REWRITE SET"),
    _server("ACL subcommand [argument ...]", -2, "", NO_KEYS, "6.0.0",
            "Manages users and their permissions.",
            visible_args=3,
            subcommands=("CAT DELUSER DRYRUN GENPASS GETUSER HELP LIST LOAD LOG SAVE SETUSER "
                         "USERS WHOAMI"),
            admin_subcommands="DELUSER DRYRUN GETUSER LIST LOAD LOG SAVE SETUSER USERS"),
    _server("REPLCONF [option value ...]", -1, "admin resp noscript unpaused", NO_KEYS, "3.0.0",
            "Sent by replicas to describe themselves."),
    _server("PSYNC id offset", 3, "admin copies resp noscript unpaused", NO_KEYS, "2.8.0",
            "Turns the connection into that of a replica, which receives all changes from an "
            "offset on."),
    _server("SYNC", 1, "admin copies resp noscript unpaused", NO_KEYS, "1.0.0",
            "Like PSYNC ? -1, without the offset in the reply."),
    _server("MONITOR", 1, "subscribes admin resp", NO_KEYS, "1.0.0",
            "Shows all requests that this node receives, until RESET."),
    _server("SLOWLOG subcommand [argument ...]", -2, "admin", NO_KEYS, "2.2.12",
            "Shows the commands that kept a node busy for long: GET, LEN or RESET.",
            subcommands="GET HELP LEN RESET"),
    _server("LATENCY subcommand [argument ...]", -2, "admin", NO_KEYS, "2.8.13",
            "Shows how long requests take at this node: DOCTOR, HISTOGRAM, HISTORY, LATEST or "
            "RESET.",
            subcommands="DOCTOR GRAPH HELP HISTOGRAM HISTORY LATEST RESET"),
    _server("MODULE subcommand [argument ...]", -2, "admin", NO_KEYS, "4.0.0",
            "LIST returns an empty list: there are no modules.",
            subcommands="HELP LIST LOAD LOADEX UNLOAD"),
    _server("SAVE", 1, "admin", NO_KEYS, "1.0.0",
            "Writes all keys to dump.rdb in the data directory, for scripts that copy it."),
    _server("BGSAVE [SCHEDULE]", -1, "admin", NO_KEYS, "1.0.0",
            "Like SAVE, but returns at once. LASTSAVE shows when it is done.",
            check=check_bgsave),
    _server("BGREWRITEAOF", 1, "admin", NO_KEYS, "1.0.0",
            "Does nothing: the log is shortened automatically."),
    _server("LASTSAVE", 1, "fast asks", NO_KEYS, "1.0.0",
            "Returns the Unix time when dump.rdb was last written, or when this node started.",
            extra_categories="admin dangerous"),
    _server("TIME", 1, "fast asks on_loop", NO_KEYS, "2.6.0",
            "Returns the Unix time: seconds and microseconds."),
    _server("WAIT numreplicas timeout-ms", 3, "", NO_KEYS, "3.0.0",
            "Waits until this many other voters have this connection's last write on disk. Returns "
            "how many do.",
            extra_categories="connection"),
    _server("WAITAOF numlocal numreplicas timeout-ms", 4, "", NO_KEYS, "7.2.0",
            "Waits until this node (numlocal 1) and this many other voters have synced this "
            "connection's last write to disk. Returns both counts.",
            extra_categories="connection blocking", check=parse_waitaof),
    CommandSpec("hyperloglog", "PFSELFTEST", 1, "admin", NO_KEYS, "2.8.9",
            "Checks that this node counts correctly in HyperLogLogs."),
)

# No client may send these. Servers write them into the log for themselves (``kvstore/state/internal_entries.py``),
# or for a client that has ended a transaction.
INTERNAL_TABLE: Final = (
    _transaction("EXEC basis count [condition ...] [command ...]", -3, "write", NO_KEYS, _KV_VERSION,
                 "Executes commands atomically, see kvstore/state/transactions.py.",
                 level=4),
    _server("SYSTEM name version text", 4, "write", NO_KEYS, _KV_VERSION,
            "Sets a system key, such as a user, if it has this "
            "version.",
            level=4),
    _scripting("JOB name text", 3, "write", NO_KEYS, _KV_VERSION,
               "Forwards a script request to the primary, see kvstore/state/forwarded_script_entries.py.",
               level=6),
    _scripting("CALLED name text", 3, "write", NO_KEYS, _KV_VERSION,
               "Reports the commands that a script request has called, see kvstore/state/forwarded_script_entries.py.",
               level=7),
    _scripting("ANSWER name count [reply ...] [EXEC ...]", -3, "write", NO_KEYS, _KV_VERSION,
               "Completes a script request with its replies and its writes.",
               level=6),
    _generic("DELIVER name command ...", -3, "write", NO_KEYS, _KV_VERSION,
             "Executes a blocking pop, see kvstore/state/unacked_pops.py.",
             level=6),
    _generic("DELIVERED name [name ...]", -2, "write", NO_KEYS, _KV_VERSION,
             "Acknowledges deliveries, and drops their undo commands.",
             level=6),
    _generic("UNREAD name undo ...", -3, "write", NO_KEYS, _KV_VERSION,
             "Records an unacknowledged pop again, with its undo command.",
             level=6),
    _generic("UNACK session batch attempt pop-batch undo ...", -6, "write", NO_KEYS, _KV_VERSION,
             "Requeues a pop whose client left before the reply to its ONCE ACK.",
             level=8),
    _generic("REQUEUE name", 2, "write", NO_KEYS, _KV_VERSION,
             "Requeues an unacknowledged pop.",
             level=6),
    _session("FENCE session batch attempt", 4, "write", NO_KEYS, _KV_VERSION,
             "Ends the earlier attempts at a batch, see kvstore/state/batch_sessions.py.",
             level=8),
    _session("KEEP [reply ...]", -1, "write", NO_KEYS, _KV_VERSION,
             "Keeps the replies of a script in its batch session.",
             level=8),
    _server("CLOCK offset", 2, "write", NO_KEYS, _KV_VERSION,
            "How many milliseconds Unix time is ahead of cluster time."),
    _server("LEVEL level version", 3, "write", NO_KEYS, _KV_VERSION,
            "Raises the cluster level."),
    _server("RENEW revision", 2, "write", NO_KEYS, _KV_VERSION,
            "Begins a new incarnation of the data, with revisions that no earlier one can have "
            "reached."),
)
# fmt: on
