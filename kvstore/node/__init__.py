"""The server around the store: connections, requests, files and peers.

``kv_store_server.py`` puts these packages together, and ``kvstore/README.md`` says what each does.
The clients import nothing from here.
"""
