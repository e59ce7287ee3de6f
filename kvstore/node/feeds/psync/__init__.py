"""Replication to Redis and Valkey replicas by PSYNC."""
