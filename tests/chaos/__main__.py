"""``python -m tests.chaos``."""

# isort: split
import sys

from tests.chaos.runner import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
