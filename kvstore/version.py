"""Which program this is: its version, and its level. Members of a cluster compare levels.

A *level* is one number for everything that nodes must agree on: the write commands and their
options, the meaning of a log entry, the frames between nodes, and the files that one node copies
from another. The members tell each other the levels of their programs, and the cluster works at the
lowest. When all can do more, the primary raises the cluster's level by an entry of the log. It
never falls. So nodes can be upgraded one after the other, and nothing is proposed that a member
does not understand.

Rule: a new write command, option or frame needs a new level here, and a line in this table.
Commands name their level in their declaration (``kvstore/data/engine/command_declaration.py``). One level for each
release is enough: those that are missing here were never released.

| level | program | brought |
|---|---|---|
| 1 | 0.1.0 | everything before members told each other their levels |
| 4 | 0.4.0 | revisions, cluster time, entries that hold many commands, databases, transactions, eviction, users, secrets |
| 6 | 0.5.0 | envelopes around writes, deadlines that stay in Unix time, values that change in part, writes and scripts through any node |
| 7 | 0.6.0 | idle times of streams in cluster time, dumps of Redis 8.6 and later, more than 16 databases, selectors in the rules of users, scripts that any node can end and whose calls any node can show, pipelines of scripts as one job, questions to all nodes, places for the ids of clients, settings for the whole cluster, loaded scripts in the state, nodes that tell each other which keys are used, long commands in parts, a witness |
| 8 | 0.7.0 | conditions of SET and DELEX, DELIFEQ, XACKDEL, XDELEX, XNACK, CLAIM of XREADGROUP, a new random draw for each SPOP of an entry, ACL rules that name commands of Redis 8 and Valkey 9 |
"""

from __future__ import annotations

from typing import Final

from raft.core.messages import Program

VERSION: Final = "0.7.0"
PROGRAM: Final = Program(level=8, version=VERSION)

USERS_LEVEL: Final = 4  # with all that 0.4.0 has brought: before it, a cluster is at level 1
ENVELOPES_LEVEL: Final = 6
UNIX_DEADLINES_LEVEL: Final = 6
BLOCKS_LEVEL: Final = 6  # from here on long values are kept in blocks
SERVING_LEVEL: Final = 6  # from here on secondaries can hand writes and scripts to the primary
SESSION_PLACES_LEVEL: Final = 6  # from here on each use of a session has a place of its own
FUNCTIONS_LEVEL: Final = 6  # from here on there are libraries of functions
HANDOVER_LEVEL: Final = 6  # from here on all keys can move to another store
REPLICAS_LEVEL: Final = 6  # from here on there is a stream for replicas of other makers
KILL_LEVEL: Final = 7  # from here on a secondary can have the primary end a script
CALLS_LEVEL: Final = 7  # from here on the primary can tell a secondary what a script has called
IDLE_TIMES_LEVEL: Final = 7  # from here on consumers of streams are idle in cluster time
NEW_DUMPS_LEVEL: Final = 7  # from here on RESTORE takes dumps of Redis 8.6 and later
DATABASES_LEVEL: Final = 7  # from here on there may be more databases than 16
SELECTORS_LEVEL: Final = 7  # from here on the rules of users may have selectors
KEY_USES_LEVEL: Final = 7  # from here on nodes tell which keys their clients use
ALL_NODES_LEVEL: Final = 7  # from here on nodes answer each other's questions
CLIENT_PLACES_LEVEL: Final = 7  # from here on members have places, for the ids of clients
SETTINGS_LEVEL: Final = 7  # from here on CONFIG SET holds at all nodes
LOADED_SCRIPTS_LEVEL: Final = 7  # from here on all nodes have what SCRIPT LOAD brings
STEPS_LEVEL: Final = 7  # from here on the jobs of secondaries can have several steps
PARTS_LEVEL: Final = 7  # from here on members speak protocol 7 of Raft: long commands are in parts
WITNESS_LEVEL: Final = 7  # from here on a member may be a witness
NEWER_RULES_LEVEL: Final = 8  # from here on ACL rules may name commands of Redis 8 and Valkey 9
DRAWS_LEVEL: Final = 8  # from here on each SPOP of a transaction or script has its own seed
CONDITIONS_LEVEL: Final = 8  # from here on there are IFNE, IFDEQ, IFDNE, DIGEST and DELIFEQ
STREAM_CLAIMS_LEVEL: Final = 8  # from here on there are XNACK, XDELEX, XACKDEL and their options
FIELD_EXPIRY_LEVEL: Final = 8  # from here on Redis replicas are told when hash fields expire
