"""The entry point of ``python -m tests.fuzzing``."""

import logging
import sys

from tests.fuzzing.runner import main

if __name__ == "__main__":
    logging.disable()  # otherwise each of thousands of refused inputs would log a line
    sys.exit(main(sys.argv[1:]))
