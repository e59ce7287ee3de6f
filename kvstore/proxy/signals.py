"""The signals that must not end the proxy.

They have their own module so that ``__main__.py`` can block them before the slow imports.
"""

import signal

# Sent when a terminal is closed or a log was rotated. By default they would kill the process.
OTHER_SIGNALS = (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
