"""The product's documented limits. A client may see only the errors and delays that one of them
allows.

The times are copied from the manual instead of imported, so that a change of the product can't move
the bound that checks it.
"""

from enum import Enum, Flag, auto

# How long clients may wait for a new primary after each kind of failure.
EXIT_FAILOVER_S = 1.0
SILENT_FAILOVER_S = 2.0
CUT_LINK_FOUND_S = 3.0
SICK_NODE_FOUND_S = 5.0
BUSY_DELAYS_KEPT_S = 10.0  # How long late pings count as the load of a busy primary.
DELAYS_KEPT_S = 120.0  # How long slow round trips keep lengthening the wait for a silent primary.
HANG_KEPT_S = 10.0  # How long a busy primary gets extra time after it has survived a hang (ADR 63).
FAILOVER_TIMEOUT_S = 30.0  # How long kv-proxy and kvstore.redis search for a node that serves.
REQUEUE_S = 13.0  # How soon a job returns to its queue if the node fails while delivering it.
JOB_RETURN_S = 60.0  # How soon a job returns to its queue if its worker dies before receiving it.
# The share of --max-memory that keeps messages for subscribers that change nodes.
BACKLOG_SHARE = 1 / 32
GONE_CLIENT_S = 600.0  # Twice the default of tcp-keepalive.


class Harm(Flag):
    """What a fault can do to a client, besides delaying it for a limited time."""

    NONE = 0
    ERROR = auto()  # A request fails.
    HOLD = auto()  # A request waits until the fault is over.
    CLOSED_FEED = auto()  # The connection of a watcher or a Redis replica is closed.
    CLOSED_SUBSCRIPTION = auto()  # The connection of a subscriber or a cache is closed.
    MISSED_MESSAGE = auto()  # A subscriber misses a message, or gets it twice or out of order.
    LOST_INVALIDATION = auto()  # A notice between two nodes about a client-side cache is lost.
    STALE_CACHE = auto()  # A client-side cache stays stale until the fault is over.
    LOST_RESET = auto()  # A connection ends, and no packet tells the other side.

    CLOSE = CLOSED_FEED | CLOSED_SUBSCRIPTION
    DISCONNECT = ERROR | HOLD | CLOSE | LOST_INVALIDATION
    ANY = DISCONNECT | STALE_CACHE | LOST_RESET


class Limit(Enum):
    """A limit of the product: a summary, and the section of the manual that states it."""

    def __init__(self, summary: str, section: str) -> None:
        self.summary, self.section = summary, section

    # fmt: off
    OWN_NODE = ("a plain client notices when its own node fails",
        "README.md#limits-is-it-ready-for-production")
    FAILOVER = ("clients wait for an election, or for their move to another node",
        "docs/CLUSTERING.md#what-happens-when-the-primary-dies-or-hangs")
    LATE_FAILOVER = ("after long round trips, or without early failover, an election comes later",
        "docs/CLUSTERING.md#what-happens-when-the-primary-dies-or-hangs")
    SICK_NODE = ("a node with a bad link, disk or processor serves until it is replaced",
        "docs/CLUSTERING.md#what-happens-when-the-primary-dies-or-hangs")
    SLOW_SUCCESSOR = ("writes wait during a manual failover to a node with a slow disk",
        "docs/CLUSTERING.md#high-availability-how-does-failover-work")
    LEASE = ("a node that learns of a primary waits until any earlier one's lease has ended",
        "docs/CLUSTERING.md#what-happens-when-the-primary-dies-or-hangs")
    NO_MAJORITY = ("the cluster serves only while a majority of its voters runs",
        "docs/CLUSTERING.md#high-availability-how-does-failover-work")
    REDIRECT = ("with --secondaries refuse, only the primary serves plain clients",
        "docs/CLUSTERING.md#how-does-replication-work-and-are-reads-consistent")
    INVALIDATIONS = ("a client-side cache can be stale or closed while a node or a link fails",
        "docs/COMMANDS.md#client-side-caching")
    OLD_LEVEL = ("until the level has risen, messages are only broadcast",
        "docs/COMMANDS.md#pubsub-and-keyspace-notifications")
    MOVE = ("a move to another node can end a feed",
        "docs/PROXY.md#what-the-proxy-cant-hide")
    BACKLOG = ("a moving subscriber can't catch up with more messages than the nodes keep",
        "docs/PROXY.md#what-a-failover-does")
    PROXY_RESTART = ("a proxy that stops closes its connections",
        "docs/PROXY.md#what-the-proxy-cant-hide")
    OLD_PASSWORD = ("a client whose password was removed can't log in again",
        "docs/PROXY.md#what-the-proxy-cant-hide")
    OWN_MACHINE = ("a client is not served while its own machine or network fails",
        "docs/COMMANDS.md#dead-connections-and-tcp-keepalive")
    FULL = ("writes are refused while the disk or the memory is full",
        "docs/TROUBLESHOOTING.md#disk-or-memory-is-full")
    SATURATED = ("the clients of a saturated node wait for seconds",
        "docs/MACHINES.md#leave-headroom")
    RETRY_STORM = ("during a retry storm, a patient client may wait in connect",
        "docs/adr/0063-waits-follow-measured-delays.md#costs")
    IDLE = ("with the setting timeout, a node closes a client that it has not heard for so long",
        "docs/IN_PLACE_OF_REDIS.md#redisconf-the-same-settings-here")
    PAUSE = ("requests hang during CLIENT PAUSE",
        "docs/TROUBLESHOOTING.md#requests-hang-or-time-out")
    LONG_WRITE = ("all requests wait for a long write",
        "docs/COMMANDS.md#do-large-writes-block-other-clients")
    SLOW_SCRIPT = ("a slow script delays other scripts, and perhaps all writes",
        "docs/COMMANDS.md#lua-scripts-and-functions")
    SCRIPT_WORKER = ("a script fails if its worker crashes or is killed",
        "docs/COMMANDS.md#lua-scripts-and-functions")
    RESTORE = ("after a restore, proxies need a restart, and listeners begin anew",
        "docs/BACKUPS.md#after-a-restore-what-you-must-do")
    # fmt: on
