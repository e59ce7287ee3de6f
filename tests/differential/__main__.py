"""``python -m tests.differential``."""

# isort: split
import sys

from tests.differential.runner import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
