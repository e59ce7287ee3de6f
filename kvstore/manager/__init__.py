"""Operates a cluster from outside, as any program could.

``ClusterOperator`` works through the nodes' client ports, from any machine. Its subclass
``ClusterManager``, "the manager", also starts and stops the node processes of one host. It records
those nodes in ``cluster.json`` in the cluster's data directory. A node was "started by hand" if
anything other than a manager started it.
"""
