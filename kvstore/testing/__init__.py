"""Real nodes for the tests of an application.

    from kvstore.testing import Cluster

    with Cluster(3) as cluster:
        r = kvstore.redis.Redis.from_url(cluster.url)
        cluster.kill_primary()

pytest imports this package in every run, so it imports nothing until a name is used.
"""

lazy from kvstore.testing.cluster import Cluster, ClusterError, Node

__all__ = ["Cluster", "ClusterError", "Node"]

pytest_plugins = ["kvstore.testing.fixtures"]
