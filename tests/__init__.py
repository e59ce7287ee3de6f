"""All tests of KV Store. ``README.md`` has their map."""

import sys

from tests.support.old_commands import OldProgramFinder

# First, because a moved folder that still has its __pycache__ would be found as an empty package.
sys.meta_path.insert(0, OldProgramFinder)
