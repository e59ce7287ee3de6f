"""The TOP command, which shows why the cluster is slow.

``kvstore/health/top_report.py`` describes its reply.
"""
