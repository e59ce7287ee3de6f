"""Entry point of ``python -m tests.compatibility.redis_replies``."""

from tests.support import missing_dependencies  # noqa: F401  # first: it explains errors

# isort: split
import sys

from tests.compatibility.redis_replies.runner import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
