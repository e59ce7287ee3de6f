"""``python -m tests.simulated.whole_system``: installs the simulated kernel, and then runs seeds on it."""

import importlib
import sys
from importlib.util import find_spec

if sys.platform != "linux" or not all(map(find_spec, ("greenlet", "lupa", "redis", "psutil"))):
    print("The simulator needs Linux, and: pip install -r requirements-dev.txt", file=sys.stderr)
    sys.exit(2)

from tests.simulated.whole_system import runs
from tests.simulated.whole_system.kernel import install, instrumentation, releases
from tests.simulated.whole_system.options import MUTANTS_BY_NAME, parse_options

SEEDS_MODULE = "tests.simulated.whole_system.seeds"

options = parse_options()
runs.restart_with_fixed_hashes()
if mutant := MUTANTS_BY_NAME.get(options.mutant):
    instrumentation.replaced_sources[mutant.file] = mutant.mutate_source(instrumentation.ROOT)
releases.unpack_releases()


def main() -> int:
    install.install(SEEDS_MODULE)
    return importlib.import_module(SEEDS_MODULE).main(options)


runs.run_and_exit(main)
