"""Prints lists that the daemon returns page by page."""

import shlex
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from msgspec.structs import replace

from nefia.api.action import Read
from nefia.api.values import LONG_PAGE_RECORDS, MAX_PAGE_RECORDS
from nefia.cli.framework import Setup, with_retries
from nefia.cli.output import form, json_line, note, show_data, write_data
from nefia.client.admin_client import Answer
from nefia.client.attempts import BETWEEN_LEADERS
lazy from nefia.api.hub.tunnels import PeerPage, TunnelList

LIMIT_RANGE = f"From 1 to {MAX_PAGE_RECORDS}, or more with -o json."
"""What the help says of the `limit` of `show_list`."""


class Page(Protocol):
    @property
    def cursor(self) -> str | None: ...


def show_list[P: Page](
    setup: Setup,
    request: Read[P],
    name: str,
    limit: int | None,
    show_page: Callable[[P], None],
    *,
    waits_for_leader: bool = False,
) -> None:
    """Print one page, or as JSON all records from the request's cursor on, up to `limit`.

    `name` is the key of the records. They are written one a line as they arrive, so a long list
    needs no memory and a pipe can read along.
    """

    def ask(request: Read[P]) -> Answer[P]:
        if not waits_for_leader:
            return setup.answer(request)
        attempt = partial(setup.answer, request)
        return with_retries(attempt, setup.timeout, transient=BETWEEN_LEADERS)

    if form() != "json":
        page = ask(request if limit is None else replace(request, limit=limit))
        if not show_data(page):
            show_page(page.result)
            if page.result.cursor:
                note(f"There are more: add --cursor {shlex.quote(page.result.cursor)}")
        return
    opening = f'{{"{name}": [\n'
    separator = ""
    left = sys.maxsize if limit is None else limit
    while True:
        page = ask(replace(request, limit=min(LONG_PAGE_RECORDS, left)))
        write_data(opening, end="")  # An error before the first page leaves stdout empty.
        for record in page.json[name]:
            write_data(separator + json_line(record), end="")
            separator = ",\n"
            left -= 1
        sys.stdout.flush()
        if page.result.cursor is None or left <= 0:
            break
        opening = ""
        request = replace(request, cursor=page.result.cursor)
    write_data(f'\n], "cursor": {json_line(page.result.cursor)}}}')


def all_pages[P: Page](setup: Setup, request: Read[P], **options: Any) -> Answer[P]:
    """Return one answer with the records of all pages."""
    whole: dict[str, Any] = {}
    while True:
        page = setup.answer(request, **options)
        for key, part in page.json.items():
            if isinstance(part, list):
                whole.setdefault(key, []).extend(part)
            elif isinstance(part, dict):
                whole.setdefault(key, {}).update(part)
            else:
                whole[key] = part
        if not page.result.cursor:
            return Answer(request.result_of(whole), whole)
        request = replace(request, cursor=page.result.cursor)


def all_peers(
    setup: Setup, service: str, *, removed: bool = False, **options: Any
) -> Answer[PeerPage]:
    return all_pages(
        setup, TunnelList(service=service, removed=removed, limit=MAX_PAGE_RECORDS), **options
    )
