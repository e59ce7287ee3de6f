"""A node's life cycle: joining a cluster, its secret, health checks, backups and logging."""
