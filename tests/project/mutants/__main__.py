"""The entry point of ``python -m tests.project.mutants``."""

import sys

from tests.project.mutants.runner import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
