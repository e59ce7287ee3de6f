"""Handlers of the commands that are not about keys: connection, server, cluster, ACL, pub/sub."""
