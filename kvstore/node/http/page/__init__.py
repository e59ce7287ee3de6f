"""The status page: ``index.html``, its style sheet, and a script for each section.

All these files are sent as one document. Separate requests would each need a login and a thread,
and during an upgrade they could mix the files of two releases.
"""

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
