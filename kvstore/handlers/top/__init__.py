"""TOP: why the cluster is slow. ``kvstore/top_report.py`` describes its reply."""
