"""The signals that must not end the proxy. This module loads nothing slow: see ``__main__.py``."""

import signal

# Sent when a terminal is closed or a log was rotated. By default they would kill the process.
OTHER_SIGNALS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
