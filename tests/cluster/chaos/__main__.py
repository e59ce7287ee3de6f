"""Entry point of ``python -m tests.cluster.chaos``."""

from tests.support import missing_dependencies  # noqa: F401  # first: it explains errors

# isort: split
import sys

from tests.cluster.chaos.runner import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
