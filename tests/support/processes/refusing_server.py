"""Runs a node with an extra admission condition, which rejects writes that contain "frozen:"."""

import sys
from importlib.util import find_spec, module_from_spec
from pathlib import Path

SCRIPT = Path(__file__)
ROW = """    node_condition(
        lambda spec: spec.name in ("SET", "BLMOVE"),
        lambda _, spec, argv: BadRequestError("frozen") if argv[1].startswith(b"frozen:") else None,
        lambda service: False,
    ),
"""

if __name__ == "__main__":
    sys.path[0] = str(SCRIPT.parents[3])
    spec = find_spec("kvstore.node.execution.admission")
    source = Path(spec.origin).read_text()
    end = source.index("\n)\n", source.index("\nCONDITIONS: ")) + 1
    sys.modules[spec.name] = module = module_from_spec(spec)
    exec(source[:end] + ROW + source[end:], vars(module))
    from tests.support.processes.route_switching_server import install_switches

    install_switches()
    from kv_store_server import main

    sys.exit(main())
