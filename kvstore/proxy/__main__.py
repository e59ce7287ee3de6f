"""``python -m kvstore.proxy``: the same as ``kv-proxy``."""

import sys

from kvstore.proxy.command_line import main

sys.exit(main())
