"""Returns as an attachment the text that a page posts, since the portal stores no key or link.

The embedded browsers of phones do not save a `data:` link. No other site can make the portal offer
a file, because a form has to come from the portal's origin.
"""

import csv
import io
import re
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Iterable

from starlette.requests import Request
from starlette.responses import Response

from nefia.base import spreadsheets
from nefia.base.errors import InvalidArgument
from nefia.portal.site import Site

_NAME = re.compile(r"[A-Za-z0-9_-]{1,15}\.(conf|csv)")


def offer(name: str, text: str) -> dict[str, str]:
    """Return the form's fields. In plain text, a browser would change the line endings."""
    return {"file_name": name, "content": urlsafe_b64encode(text.encode()).decode()}


def offer_table(name: str, rows: Iterable[Iterable[str]]) -> dict[str, str]:
    """Offer a CSV file. Excel needs the byte order mark."""
    text = io.StringIO()
    csv.writer(text).writerows(map(spreadsheets.escape, row) for row in rows)
    return offer(name, "\ufeff" + text.getvalue())


async def download(site: Site, request: Request) -> Response:
    form = await site.form(request)
    try:
        content = b64decode(form["content"], b"-_", validate=True)
    except ValueError:
        content = b""
    if not (content and _NAME.fullmatch(form["file_name"])):
        raise InvalidArgument("no page offers this file")
    headers = {"content-disposition": f'attachment; filename="{form["file_name"]}"'}
    # Browsers append ".txt" to the name of a file of type text/plain.
    return Response(content, 200, headers, "application/octet-stream")
