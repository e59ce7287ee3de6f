"""Gives a new node its cluster, which it founds, restores or joins.

To *found* a cluster is to bootstrap an empty one, and to *restore* one is to bootstrap it from a
backup. To *create* a cluster means either. A node is *unjoined* until it belongs to a cluster.
"""
