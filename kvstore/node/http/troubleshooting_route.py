"""``GET /troubleshooting?section=A+slow+disk``: a section of the manual, for the status page."""

import re
from http import HTTPStatus
from pathlib import Path
from urllib.parse import parse_qsl

from kvstore.node.http.base_handler import BaseHttpHandler, HttpError
from kvstore.text.manual_links import MANUAL_ROOT


def handle(request: BaseHttpHandler, query: str) -> None:
    """Send the requested section and its subsections as Markdown. Raises HttpError.

    A section is named by its heading, or by its anchor, as in the guide's own links.
    """
    request.authorize(b"CLUSTER")
    anchor = _to_anchor(dict(parse_qsl(query)).get("section", ""))
    name = "docs/TROUBLESHOOTING.md"
    try:
        page = Path(MANUAL_ROOT, name).read_text(encoding="utf-8")
    except FileNotFoundError:
        text = f"this copy has no manual: see {name} in the source code"
        raise HttpError(HTTPStatus.NOT_FOUND, text) from None
    headings = re.finditer(r"^(#{2,}) (.+)$", page, re.MULTILINE)
    start = next((each for each in headings if _to_anchor(each[2]) == anchor), None)
    if start is None:
        raise HttpError(HTTPStatus.NOT_FOUND, "TROUBLESHOOTING has no such section")
    # The section ends at the next heading of the same or a higher level. A line with a single #
    # does not count, because it may be a shell comment in an example.
    end = re.compile(rf"^#{{2,{len(start[1])}}} ", re.MULTILINE).search(page, start.end())
    request.send(HTTPStatus.OK, page[start.start() : end.start() if end else None])


def _to_anchor(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
