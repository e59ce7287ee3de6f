"""``python -m tests.mutants``."""

# isort: split
import sys

from tests.mutants.runner import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
