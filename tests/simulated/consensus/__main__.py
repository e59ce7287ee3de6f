"""The entry point of ``python -m tests.simulated.consensus``."""

import sys

from tests.simulated.consensus.simulator import main

if __name__ == "__main__":
    sys.exit(main())
