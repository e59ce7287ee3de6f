"""The errors under their original name. New code imports ``kvstore.errors``."""

from kvstore.errors import *  # noqa: F403
