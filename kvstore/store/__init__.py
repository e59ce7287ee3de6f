"""The deterministic state machine: the same log gives the same data on every node.

``commands`` is the command table, ``data`` has the data types and their commands, and ``state``
applies log entries to them. Nothing here imports from ``kvstore.node``.
"""
