"""The entry point of ``python -m tests.simulated.consensus``."""

from tests.support import missing_dependencies  # noqa: F401  # first: it explains errors

# isort: split
import sys

from tests.simulated.consensus.simulator import main

if __name__ == "__main__":
    sys.exit(main())
