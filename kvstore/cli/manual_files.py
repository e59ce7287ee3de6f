"""Lists the files that make up the manual.

The build runs this module on its own, so it must not import anything from ``kvstore``.
"""

from pathlib import Path
from typing import Final

# Take only these file types from deploy/, because an operator may keep passwords or keys there.
_DEPLOY_SUFFIXES: Final = (
    *("md", "yml", "yaml", "json", "cfg", "conf"),
    *("service", "socket", "logrotate"),
)
_PATTERNS: Final = (
    *("README.md", "docs/*.md", "CHANGELOG.md", "docs/adr/*.md"),
    *("deploy/Dockerfile", "deploy/nodes.sh", "deploy/releases.sh"),
    "tests/raft/README.md",
    *(f"deploy/*.{suffix}" for suffix in _DEPLOY_SUFFIXES),
    *(f"examples/*/*.{suffix}" for suffix in ("py", "mjs", "rb", "php", "go")),
)


def manual_files(root: Path) -> list[str]:
    """Return the paths of the manual's files, relative to ``root``.

    ``root`` is a source checkout, or the installed ``kvstore/manual/``.
    """
    paths = (path for pattern in _PATTERNS for path in sorted(root.glob(pattern)))
    return [path.relative_to(root).as_posix() for path in paths]
