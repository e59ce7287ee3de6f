"""The HTTP port: health checks, metrics, the status page and commands as JSON."""
