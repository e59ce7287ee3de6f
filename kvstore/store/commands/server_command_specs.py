"""Specs of the connection, server and cluster commands, and of the internal log commands.

Each of these commands and subcommands is declared here and nowhere else. Their functions are in
``kvstore/node/server_commands/``, marked with ``@handles``, and in ``kvstore/store/state/``. The client library
imports neither package. Commands on keys are declared with their functions: see
``kvstore/store/data/engine/command_declaration.py``.
"""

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
from kvstore.protocol.subcommand_spec import Subcommand, SubcommandTable
from kvstore.version import LOGGED_MESSAGES_LEVEL

_generic = partial(CommandSpec, "generic")
_session = partial(CommandSpec, "session")
_connection = partial(CommandSpec, "connection")
_transaction = partial(CommandSpec, "transactions")
_pubsub = partial(CommandSpec, "pubsub")
_scripting = partial(CommandSpec, "scripting")
_server = partial(CommandSpec, "server")
_KV_VERSION: Final = "kv-0.1"  # the "since" version of commands that Redis does not have
_HELP: Final = Subcommand("HELP", "Prints this help.")

# fmt: off

# ---- Subcommands ---------------------------------------------------------------------------------

_SESSION: Final = SubcommandTable(
    Subcommand("CLOSE <id>"),
    Subcommand("DO <id> <serial> <first-unanswered-serial> <command> [<arg> ...]"),
    Subcommand("OPEN"),
)

# ONCE BATCH and ONCE RESUME accept any number of arguments in this table, because
# ``kvstore/node/client_state/batch_session.py`` checks their arguments itself.
_ONCE: Final = SubcommandTable(
    Subcommand("ACK <session> <batch>"),
    Subcommand("BATCH <session> <batch> <count>", flags="node", arity=-2),
    Subcommand("FAILWATCH [<position> <key> ...]", flags="node"),
    Subcommand("FENCE <session> <batch> [<session> <batch> ...]", flags="node blocking"),
    Subcommand("FROM <token>", flags="node"),
    Subcommand("HELLO", flags="node"),
    Subcommand("ID", flags="node"),
    Subcommand("NACK <session> <batch>"),
    Subcommand("NODES", flags="node"),
    Subcommand("POSITIONS", flags="node"),
    Subcommand("PROBE READ|LOCAL|STATE [<token> ...]", flags="node"),
    Subcommand("PROXY [<address>]", flags="node"),
    Subcommand("RESUBSCRIBE <position> <count> <attempt> <kind> <name> [<kind> <name> ...]",
               flags="node blocking"),
    Subcommand("RESUME <session> <batch> <attempt> <position> <count>",
               flags="node blocking", arity=-2),
    Subcommand("SCRIPT <text>", flags="node blocking"),
    Subcommand("SCRIPTS <sha1> [<sha1> ...]", flags="node"),
)

_SCRIPT: Final = SubcommandTable(
    Subcommand("EXISTS <sha1> [<sha1> ...]",
               "Returns for each script whether EVALSHA can run it.",
               flags="in_batch"),
    Subcommand("FLUSH [ASYNC|SYNC]", "Deletes all scripts."),
    Subcommand("KILL", "Stops the running script. None of its writes is done."),
    Subcommand("LOAD <script>", "Stores a script for EVALSHA. Returns its sha1."),
    Subcommand("SHOW <sha1>", "Returns the code of a script."),
    _HELP,
    Subcommand("DEBUG", flags="unsupported"),
)

_FUNCTION: Final = SubcommandTable(
    Subcommand("DELETE <library>", "Deletes a library.", flags="write"),
    Subcommand("DUMP", "Returns all libraries in the form that RESTORE accepts."),
    Subcommand("FLUSH [ASYNC|SYNC]", "Deletes all libraries.", flags="write"),
    Subcommand("KILL", "Stops the running function. None of its writes is done."),
    Subcommand("LIST [LIBRARYNAME pattern] [WITHCODE]", "Lists the libraries."),
    Subcommand("LOAD [REPLACE] <code>",
               "Stores a library. Returns its name.",
               flags="write", arity=-3),
    Subcommand("RESTORE <dump> [APPEND|FLUSH|REPLACE]",
               "Loads what DUMP has returned, here or in Redis.",
               flags="write"),
    Subcommand("STATS", "Shows the running function, and how many functions are loaded."),
    _HELP,
)

_CLIENT: Final = SubcommandTable(
    Subcommand("CACHING YES|NO",
               "Says whether the client caches what it reads next.",
               flags="blocking"),
    Subcommand("GETNAME",
               "Returns the name of this connection.",
               flags="in_batch"),
    Subcommand("GETREDIR",
               "Returns the connection that receives the invalidations for this one.",
               flags="in_batch"),
    Subcommand("ID",
               "Returns the id of this connection.",
               flags="in_batch"),
    Subcommand("INFO", "Returns this connection's line of LIST."),
    Subcommand("KILL <ip:port>|<filter> <value> [<filter> <value> ...]",
               "Closes connections, to any node, that match: ID, ADDR, LADDR, USER, MAXAGE, TYPE "
               "normal|pubsub|replica; SKIPME no: this one too.",
               flags="admin blocking", arity=-3),
    Subcommand("LIST [TYPE <type>|ID <id> ...]",
               "Lists the clients of all nodes. laddr is the address of the node.",
               flags="admin blocking"),
    Subcommand("NO-EVICT ON|OFF",
               "Does nothing: only clients that do not read are disconnected.",
               flags="admin"),
    Subcommand("NO-TOUCH ON|OFF",
               "ON: reads of this connection do not count as uses, for OBJECT IDLETIME and eviction."),
    Subcommand("PAUSE <timeout-ms> [WRITE|ALL]",
               "Makes the clients of all nodes wait.",
               flags="admin blocking"),
    Subcommand("REPLY ON|OFF|SKIP",
               "Switches replies on or off, or skips the next one.",
               flags="blocking"),
    Subcommand("SETINFO LIB-NAME|LIB-VER <value>",
               "Names the client library or its version for LIST.",
               flags="in_batch"),
    Subcommand("SETNAME <name>",
               "Names this connection for LIST.",
               flags="in_batch"),
    Subcommand("TRACKING ON|OFF [REDIRECT <id>] [PREFIX <prefix> ...] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]",
               "Tells the client when something changes that it has read.",
               flags="blocking listens"),
    Subcommand("TRACKINGINFO",
               "Shows the options of TRACKING for this connection.",
               flags="blocking"),
    Subcommand("UNBLOCK <id> [TIMEOUT|ERROR]",
               "Ends the blocking command of a client at any node.",
               flags="admin blocking"),
    Subcommand("UNPAUSE", "Ends a PAUSE.", flags="admin blocking"),
    _HELP,
)

_PUBSUB: Final = SubcommandTable(
    Subcommand("CHANNELS [<pattern>]", "Lists the channels that have subscribers."),
    Subcommand("NUMPAT", "Returns how many patterns have subscribers."),
    Subcommand("NUMSUB [<channel> ...]",
               "Returns how many subscribers each channel has, not counting patterns."),
    Subcommand("SHARDCHANNELS [<pattern>]", "Lists the shard channels that have subscribers."),
    Subcommand("SHARDNUMSUB [<channel> ...]",
               "Returns how many subscribers each shard channel has."),
    _HELP,
)

_CLUSTER: Final = SubcommandTable(
    Subcommand("SLOTS", "Lists the nodes. Each has all slots."),
    Subcommand("SHARDS", "Like SLOTS, with more about each node."),
    Subcommand("NODES", "Returns a line for each node."),
    Subcommand("REPLICAS <id>", "Returns the lines of this master's replicas.", flags="admin"),
    Subcommand("SLAVES <id>", "The same as REPLICAS.", flags="admin"),
    Subcommand("INFO", "Returns the state of the cluster."),
    Subcommand("LINKS", "Lists this node's connections to the others."),
    Subcommand("MYID", "Returns the id of this node."),
    Subcommand("MYSHARDID", "Returns the id of the shard, which is the same at all nodes."),
    Subcommand("KEYSLOT <key>", "Returns the slot of a key."),
    Subcommand("COUNTKEYSINSLOT <slot>", "Returns how many keys of database 0 are in a slot."),
    Subcommand("GETKEYSINSLOT <slot> <count>",
               "Returns up to that many keys of a slot, of those that the user may read."),
    _HELP,
    Subcommand("ADDSLOTS", flags="unsupported admin"),
    Subcommand("ADDSLOTSRANGE", flags="unsupported admin"),
    Subcommand("BUMPEPOCH", flags="unsupported admin"),
    Subcommand("COUNT-FAILURE-REPORTS", flags="unsupported admin"),
    Subcommand("DELSLOTS", flags="unsupported admin"),
    Subcommand("DELSLOTSRANGE", flags="unsupported admin"),
    Subcommand("FAILOVER", flags="unsupported admin"),
    Subcommand("FLUSHSLOTS", flags="unsupported admin"),
    Subcommand("FORGET", flags="unsupported admin"),
    Subcommand("MEET", flags="unsupported admin"),
    Subcommand("REPLICATE", flags="unsupported admin"),
    Subcommand("RESET", flags="unsupported admin"),
    Subcommand("SAVECONFIG", flags="unsupported admin"),
    Subcommand("SET-CONFIG-EPOCH", flags="unsupported admin"),
    Subcommand("SETSLOT", flags="unsupported admin"),
)

_SENTINEL: Final = SubcommandTable(
    Subcommand("MASTERS", "Describes the master, in a list of one."),
    Subcommand("MASTER <service>", "Describes the master."),
    Subcommand("GET-MASTER-ADDR-BY-NAME <service>", "Returns the master's host and port."),
    Subcommand("SENTINELS <service>", "Describes the other nodes, as Sentinels."),
    Subcommand("REPLICAS <service>",
               "Describes the other nodes, as replicas that serve all clients."),
    Subcommand("SLAVES <service>", "The same as REPLICAS."),
    Subcommand("CKQUORUM <service>", "Checks whether this node reaches a majority of the voters."),
    Subcommand("MYID", "Returns the id of this node."),
    _HELP,
)

_MEMBER: Final = SubcommandTable(
    Subcommand("ADD <node-id> <host> <port> <peer-port> [LEARNER|WITNESS]"),
    Subcommand("JOIN <node-id> <member-id> <host> <port> <peer-port> <boot-id> [LEARNER|WITNESS]"),
    Subcommand("LIST"),
    Subcommand("REMOVE <node-id>"),
)

_HANDOVER: Final = SubcommandTable(
    Subcommand("SHOW", "Shows the progress as JSON."),
    Subcommand("SCAN <cursor>", "Returns the next keys with their values."),
    Subcommand("READ <key> [<key> ...]", "Returns the values of these keys."),
    Subcommand("MISSING <key> [<key> ...]", "Returns which of these keys do not exist here."),
    Subcommand("CHANGED <revision>", "Returns the keys that were changed after a revision."),
    Subcommand("STOP <milliseconds>",
               "Stops writes for this time. Returns the number of the stop."),
    Subcommand("FINISH <stop> <shards>", "Ends the migration: these shards have the keys now."),
    Subcommand("END", "Allows writes again, unless the keys have moved."),
    Subcommand("RETURN", "Makes this cluster serve its keys again."),
    _HELP,
)

_COMMAND: Final = SubcommandTable(
    Subcommand("COUNT", "Returns the number of commands."),
    Subcommand("DOCS [<command> ...]", "Explains commands."),
    Subcommand("GETKEYS <command> [<arg> ...]", "Returns the keys in a request."),
    Subcommand("GETKEYSANDFLAGS <command> [<arg> ...]",
               "Like GETKEYS, with what is done with each key.",
               arity=-4),
    Subcommand("INFO [<command> ...]", "Returns facts about commands for client libraries."),
    Subcommand("LIST [FILTERBY PATTERN <pattern>|ACLCAT <category>|MODULE <name>]",
               "Lists the names of commands."),
    _HELP,
)

_CONFIG: Final = SubcommandTable(
    Subcommand("GET <pattern> [<pattern> ...]",
               "Returns the settings that match, with their values.",
               flags="in_batch"),
    Subcommand("SET <name> <value> [<name> <value> ...]",
               "Changes settings, most of them permanently and on all nodes. The value default undoes that."),
    Subcommand("REWRITE", "Answers OK if a restart undoes nothing that CONFIG SET has changed."),
    Subcommand("RESETSTAT", "Resets the counters of INFO at all nodes."),
    _HELP,
)

_ACL: Final = SubcommandTable(
    Subcommand("CAT [<category>]", "Lists the categories, or the commands of one."),
    Subcommand("DELUSER <user> [<user> ...]", "Deletes users.", flags="admin"),
    Subcommand("DRYRUN <user> <command> [<arg> ...]",
               "Checks whether a user may send a request.",
               flags="admin"),
    Subcommand("GENPASS [<bits>]", "Returns a strong random password."),
    Subcommand("GETUSER <user>", "Shows what a user may do.", flags="admin"),
    Subcommand("LIST", "Lists all users with their rules.", flags="admin"),
    Subcommand("LOAD [<file> <digest> <hashes> <user> ...]",
               "Replaces all users with those of this node's ACL file. The arguments are only for "
               "the import of kv-cluster.",
               flags="admin"),
    Subcommand("LOG [<count>|RESET]", "Shows what was refused, or clears that log.", flags="admin"),
    Subcommand("SAVE", "Not supported: all nodes store the users anyway.", flags="admin"),
    Subcommand("SETUSER <user> [<rule> ...]",
               "Creates or changes a user: on, >password, ~keys, &channels, +command, -@category, ...",
               flags="admin"),
    Subcommand("USERS", "Lists the names of all users.", flags="admin"),
    Subcommand("WHOAMI", "Returns the user of this connection."),
    _HELP,
)

_SLOWLOG: Final = SubcommandTable(
    Subcommand("GET [<count>]",
               "Shows the latest commands that kept a node busy for long; -1: all. Each has its "
               "number, Unix time, microseconds, arguments, and the client's address and name."),
    Subcommand("LEN", "Returns how many there are."),
    Subcommand("RESET", "Deletes them."),
    _HELP,
)

_LATENCY: Final = SubcommandTable(
    Subcommand("DOCTOR", "Returns a human-readable report about this node."),
    Subcommand("HISTOGRAM [read|write ...]",
               "Counts the requests that took up to 1, 2, 4 ... microseconds at this node."),
    Subcommand("HISTORY read|write",
               "Shows the longest latency of each second that had a spike at this node."),
    Subcommand("LATEST",
               "Shows the latest spike of reads and of writes at this node, and the longest."),
    Subcommand("RESET [read|write ...]",
               "Deletes the history of this node. Returns how many kinds had one."),
    _HELP,
    Subcommand("GRAPH", flags="unsupported"),
)

_MODULE: Final = SubcommandTable(
    Subcommand("LIST", "Returns an empty list: there are no modules."),
    _HELP,
    Subcommand("LOAD", flags="unsupported"),
    Subcommand("LOADEX", flags="unsupported"),
    Subcommand("UNLOAD", flags="unsupported"),
)

# ---- Commands ------------------------------------------------------------------------------------

TABLE: Final = (
    _session("SESSION subcommand [argument ...]", -2, "write allow_oom", NO_KEYS, _KV_VERSION,
             "Makes a write safe to repeat: OPEN; DO id serial first-unanswered-serial command; "
             "CLOSE id.",
             subcommands=_SESSION, check=partial(check_session, _SESSION.arities)),
    _session("ONCE subcommand [argument ...]", -2, "write allow_oom resp immediate unpaused", NO_KEYS,
             "kv-0.7",
             "Makes a connection's requests safe to repeat: HELLO; "
             "BATCH session batch count; RESUME session batch attempt position count; "
             "FAILWATCH [position key...]; ACK session batch; "
             "NACK session batch; FENCE session batch...; SCRIPTS sha...; SCRIPT text; "
             "POSITIONS; RESUBSCRIBE position count attempt kind name...; "
             "ID; PROBE READ|LOCAL|STATE token...; NODES; FROM token; PROXY [address].",
             subcommands=_ONCE,
             check=partial(check_once, _ONCE.arities),
             node_flags="on_loop"),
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
    _transaction("UNWATCH", 1, "fast in_batch on_loop", NO_KEYS, "2.2.0",
                 "Stops watching all keys."),
    _scripting("EVAL script numkeys [key ...] [arg ...]", -3, "script resp", NO_KEYS, "2.6.0",
               "Runs a Lua script atomically.",
               check=validate_eval_numkeys),
    _scripting("EVALSHA sha1 numkeys [key ...] [arg ...]", -3, "script resp", NO_KEYS, "2.6.0",
               "Like EVAL, for a script that the server has already.",
               check=validate_eval_numkeys),
    _scripting("EVAL_RO script numkeys [key ...] [arg ...]", -3, "script resp", NO_KEYS, "7.0.0",
               "Like EVAL, but the script can only read.",
               check=validate_eval_numkeys),
    _scripting("EVALSHA_RO sha1 numkeys [key ...] [arg ...]", -3, "script resp", NO_KEYS, "7.0.0",
               "Like EVALSHA, but the script can only read.",
               check=validate_eval_numkeys),
    _scripting("FCALL function numkeys [key ...] [arg ...]", -3, "script resp", NO_KEYS, "7.0.0",
               "Calls a function of a loaded library.",
               check=validate_eval_numkeys),
    _scripting("FCALL_RO function numkeys [key ...] [arg ...]", -3, "script resp", NO_KEYS, "7.0.0",
               "Like FCALL, but the function can only read.",
               check=validate_eval_numkeys),
    _scripting("SCRIPT subcommand [argument ...]", -2, "resp", NO_KEYS, "2.6.0",
               "Manages the loaded scripts: EXISTS, FLUSH, KILL, LOAD or SHOW.",
               subcommands=_SCRIPT),
    _scripting("FUNCTION subcommand [argument ...]", -2, "resp", NO_KEYS, "7.0.0",
               "Manages the libraries of functions, which all nodes share: LOAD, LIST, DELETE "
               "and others.",
               subcommands=_FUNCTION),
    _connection("PING [message]", -1, "fast in_batch no_effect on_loop", NO_KEYS, "1.0.0",
                "Returns PONG, or the message.",
                check=check_ping),
    _connection("ECHO message", 2, "fast in_batch no_effect on_loop", NO_KEYS, "1.0.0",
                "Returns the message."),
    _connection("HELLO [2|3 [AUTH user password] [SETNAME name]]",
                -1, "fast resp no_auth on_loop", NO_KEYS, "6.0.0",
                "Selects RESP2 or RESP3. Returns facts about the server."),
    _connection("AUTH [user] password", -2, "fast no_auth on_loop", NO_KEYS, "1.0.0",
                "Logs in.",
                visible_args=1),
    _connection("SELECT index", 2, "fast in_batch selects on_loop", NO_KEYS, "1.0.0",
                "Selects one of the databases: 0 to 15, or more with `--databases`."),
    _connection("CLIENT subcommand [argument ...]", -2, "on_loop", NO_KEYS, "2.4.0",
                "Lists, names, pauses or closes connections.",
                subcommands=_CLIENT),
    _connection("READONLY", 1, "fast on_loop", NO_KEYS, "3.0.0",
                "Lets a secondary answer this connection's reads."),
    _connection("READWRITE", 1, "fast on_loop", NO_KEYS, "3.0.0",
                "Cancels READONLY."),
    _connection("ASKING", 1, "fast in_batch no_effect resp on_loop", NO_KEYS, "3.0.0",
                "Returns OK. Cluster clients send it after an ASK, which this server never "
                "answers."),
    _connection("RESET", 1, "fast immediate no_auth on_loop", NO_KEYS, "6.2.0",
                "Resets the connection to its initial state."),
    _connection("QUIT", -1, "fast immediate no_auth no_effect on_loop", NO_KEYS, "1.0.0",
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
    _pubsub("PUBLISH channel message", 3, "write publishes fast allow_oom", NO_KEYS, "2.0.0",
            "Sends a message to a channel. Returns the number of subscribers.",
            check=check_publish, level=LOGGED_MESSAGES_LEVEL),
    _pubsub("SPUBLISH channel message", 3, "write publishes fast allow_oom", ONE_KEY, "7.0.0",
            "Like PUBLISH, for a shard channel.",
            check=check_channel, level=LOGGED_MESSAGES_LEVEL),
    _pubsub("PUBSUB subcommand [argument ...]", -2, "sees_subscriptions", NO_KEYS, "2.8.0",
            "Shows which channels have subscribers at any node.",
            subcommands=_PUBSUB),
    _pubsub("FOLLOW pattern [pattern ...] [SINCE revision]", -2, "subscribes", NO_KEYS, _KV_VERSION,
            "Streams changes of the matching keys: new ones, or all after a revision. With SINCE "
            "0, all existing keys come first.",
            extra_categories="read"),
    _server("STATUS", 1, "unpaused no_effect", NO_KEYS, _KV_VERSION,
            "Shows this node's role, health, log and data."),
    _server("CLUSTER [subcommand [argument ...]]", -1, "unpaused no_effect", NO_KEYS, "3.0.0",
            "Like STATUS, with all members. With a subcommand, answers as Redis Cluster does.",
            subcommands=_CLUSTER,
            line_help=("CLUSTER", "Like STATUS, with all members.")),
    _server("SENTINEL subcommand [argument ...]", -2, "resp unpaused", NO_KEYS, "2.8.4",
            "Tells clients where the master is, as Redis Sentinel does.",
            visible_args=3,
            subcommands=_SENTINEL),
    _server("MEMBER subcommand [argument ...]", -2, "admin unpaused", NO_KEYS, _KV_VERSION,
            "Manages the nodes of the cluster: LIST, ADD or REMOVE.",
            subcommands=_MEMBER),
    _server("FAILOVER [TO node-id]", -1, "admin unpaused", NO_KEYS, _KV_VERSION,
            "Makes another voter the primary, without waiting for an election timeout."),
    _server("HANDOVER subcommand [argument ...]", -2, "admin reads_all resp unpaused", NO_KEYS, _KV_VERSION,
            "Migrates all keys to another store. Used by kv-cluster move.",
            subcommands=_HANDOVER),
    _server("BACKUP [WHOLE]", -1, "admin reads_all lines unpaused", NO_KEYS, _KV_VERSION,
            "Sends a backup, then closes the connection. WHOLE adds the rest of the node's log."),
    _server("HELP [command|@group]", -1, "unpaused no_effect", NO_KEYS, _KV_VERSION,
            "Explains all commands, one of them, or a group such as @hash."),
    _server("INFO [section ...]", -1, "no_effect", NO_KEYS, "1.0.0",
            "Returns the server's statistics as text.",
            extra_categories="dangerous"),
    _server("ROLE", 1, "fast in_batch no_effect", NO_KEYS, "2.8.12",
            "Returns whether this node is the master or a replica, and of which master.",
            extra_categories="admin dangerous"),
    _server("COMMAND [subcommand [argument ...]]", -1, "unpaused in_batch no_effect", NO_KEYS, "2.8.13",
            "Describes the commands, for client libraries.",
            extra_categories="connection", subcommands=_COMMAND),
    _server("CONFIG subcommand [argument ...]", -2, "admin", NO_KEYS, "2.0.0",
            "Reads and changes settings.",
            visible_args=3, subcommands=_CONFIG),
    _server("ACL subcommand [argument ...]", -2, "", NO_KEYS, "6.0.0",
            "Manages users and their permissions.",
            visible_args=3,
            subcommands=_ACL),
    _server("REPLCONF [option value ...]", -1, "admin resp noscript unpaused", NO_KEYS, "3.0.0",
            "Sent by replicas to describe themselves."),
    _server("PSYNC id offset", 3, "admin reads_all resp noscript unpaused", NO_KEYS, "2.8.0",
            "Turns the connection into that of a replica, which receives all changes from an "
            "offset on."),
    _server("SYNC", 1, "admin reads_all resp noscript unpaused", NO_KEYS, "1.0.0",
            "Like PSYNC ? -1, without the offset in the reply."),
    _server("MONITOR", 1, "subscribes admin resp", NO_KEYS, "1.0.0",
            "Shows all requests that this node receives, until RESET."),
    _server("SLOWLOG subcommand [argument ...]", -2, "admin", NO_KEYS, "2.2.12",
            "Shows the commands that kept a node busy for long: GET, LEN or RESET.",
            subcommands=_SLOWLOG),
    _server("LATENCY subcommand [argument ...]", -2, "admin", NO_KEYS, "2.8.13",
            "Shows how long requests take at this node: DOCTOR, HISTOGRAM, HISTORY, LATEST or "
            "RESET.",
            subcommands=_LATENCY),
    _server("TOP", 1, "unpaused no_effect", NO_KEYS, "kv-0.8",
            "Shows why the cluster is slow, as JSON: write phases, commands, clients and hot keys.",
            extra_categories="dangerous"),
    _server("MODULE subcommand [argument ...]", -2, "admin", NO_KEYS, "4.0.0",
            "LIST returns an empty list: there are no modules.",
            subcommands=_MODULE),
    _server("SAVE", 1, "admin", NO_KEYS, "1.0.0",
            "Writes all keys to dump.rdb in the data directory, for scripts that copy it."),
    _server("BGSAVE [SCHEDULE]", -1, "admin", NO_KEYS, "1.0.0",
            "Like SAVE, but returns at once. LASTSAVE shows when it is done.",
            check=check_bgsave),
    _server("BGREWRITEAOF", 1, "admin", NO_KEYS, "1.0.0",
            "Does nothing: the log is shortened automatically."),
    _server("LASTSAVE", 1, "fast in_batch no_effect", NO_KEYS, "1.0.0",
            "Returns the Unix time when dump.rdb was last written, or when this node started.",
            extra_categories="admin dangerous"),
    _server("TIME", 1, "fast in_batch no_effect on_loop", NO_KEYS, "2.6.0",
            "Returns the Unix time: seconds and microseconds."),
    _server("WAIT numreplicas timeout-ms", 3, "awaits_copies", NO_KEYS, "3.0.0",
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

# No client may send these commands. Nodes write them into the log, either for their own purposes
# (``kvstore/store/state/internal_entries.py``) or to execute a client's transaction.
INTERNAL_TABLE: Final = (
    _transaction("EXEC basis count [condition ...] [command ...]", -3, "write", NO_KEYS, _KV_VERSION,
                 "Executes commands atomically, see kvstore/store/state/transactions.py."),
    _server("SYSTEM name version text", 4, "write", NO_KEYS, _KV_VERSION,
            "Sets a system key, such as a user, if it has this "
            "version."),
    _scripting("JOB name text", 3, "write", NO_KEYS, _KV_VERSION,
               "Forwards a script request to the primary, see kvstore/store/state/forwarded_script_entries.py."),
    _scripting("CALLED name text", 3, "write", NO_KEYS, _KV_VERSION,
               "Reports the commands that a script request has called, see kvstore/store/state/forwarded_script_entries.py."),
    _scripting("ANSWER name count [reply ...] [EXEC ...]", -3, "write", NO_KEYS, _KV_VERSION,
               "Completes a script request with its replies and its writes."),
    _scripting("REPLY name has-written calls [reply ...]", -4, "write", NO_KEYS, _KV_VERSION,
               "Carries the replies of a forwarded script request to its node."),
    _generic("DELIVER name command ...", -3, "write", NO_KEYS, _KV_VERSION,
             "Executes a blocking pop, see kvstore/store/state/unacked_pops.py."),
    _generic("DELIVERED name [name ...]", -2, "write", NO_KEYS, _KV_VERSION,
             "Acknowledges deliveries, and drops their undo commands."),
    _generic("UNREAD name undo ...", -3, "write", NO_KEYS, _KV_VERSION,
             "Records an unacknowledged pop again, with its undo command."),
    _generic("UNACK session batch attempt pop-batch undo ...", -6, "write", NO_KEYS, _KV_VERSION,
             "Requeues a pop whose client left before the reply to its ONCE ACK."),
    _generic("REQUEUE name", 2, "write", NO_KEYS, _KV_VERSION,
             "Requeues an unacknowledged pop."),
    _session("FENCE session batch attempt", 4, "write", NO_KEYS, _KV_VERSION,
             "Ends the earlier attempts at a batch, see kvstore/store/state/batch_sessions.py."),
    _session("KEEP [reply ...]", -1, "write", NO_KEYS, _KV_VERSION,
             "Keeps the replies of a script in its batch session."),
    _pubsub("SUBSCRIBER action id attempt serial owner is-resumable [subscription ...]", -7, "write",
            NO_KEYS, _KV_VERSION,
            "Changes the table of subscriptions, see kvstore/store/state/subscriptions.py.",
            level=LOGGED_MESSAGES_LEVEL),
    _server("CLOCK offset", 2, "write", NO_KEYS, _KV_VERSION,
            "How many milliseconds Unix time is ahead of cluster time."),
    _server("LEVEL level version", 3, "write", NO_KEYS, _KV_VERSION,
            "Raises the cluster level."),
    _server("RENEW revision", 2, "write", NO_KEYS, _KV_VERSION,
            "Begins a new incarnation of the data, with revisions that no earlier one can have "
            "reached."),
)
# fmt: on
