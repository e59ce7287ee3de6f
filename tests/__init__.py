"""All tests of KV Store. ``README.md`` has their map."""
