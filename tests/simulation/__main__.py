"""``python -m tests.simulation``."""

# isort: split
import sys

from tests.simulation.simulator import main

if __name__ == "__main__":
    sys.exit(main())
