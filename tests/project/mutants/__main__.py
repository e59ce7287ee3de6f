"""The entry point of ``python -m tests.project.mutants``."""

from tests.support import missing_dependencies  # noqa: F401  # first: it explains errors

# isort: split
import sys

from tests.project.mutants.runner import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
