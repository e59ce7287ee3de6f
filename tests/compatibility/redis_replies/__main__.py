"""Entry point of ``python -m tests.compatibility.redis_replies``."""

import sys

from tests.compatibility.redis_replies.runner import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
