"""Entry point of ``python -m tests.cluster.chaos``."""

import sys

from tests.cluster.chaos.runner import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
