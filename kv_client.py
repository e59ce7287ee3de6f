"""The client library under its original name. New code imports ``kvstore``."""

from kvstore.client import *  # noqa: F403
from kvstore.errors import *  # noqa: F403
