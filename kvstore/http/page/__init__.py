"""The status page: ``index.html``, its style, and a script for each section.

The files are sent as one document. Each request needs a login and a thread, and a page that
arrives in parts could mix two releases during an upgrade.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

_DIRECTORY: Final = Path(__file__).parent
_STYLE: Final = re.compile(rb'<link rel="stylesheet" href="([\w.]+)">')
_SCRIPT: Final = re.compile(rb'<script src="([\w.]+)"></script>')


def render_page() -> bytes:
    """Return ``index.html`` with its style and scripts inlined."""
    page = _read(b"index.html")
    page = _STYLE.sub(lambda link: b"<style>\n%b</style>" % _read(link[1]), page)
    return _SCRIPT.sub(lambda link: b"<script>\n%b</script>" % _read(link[1]), page)


def _read(name: bytes) -> bytes:
    return (_DIRECTORY / name.decode()).read_bytes()
