"""Prints lists that the daemon returns page by page."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from typing import Any

from nefia.cli.framework import Setup
from nefia.cli.output import json_line, note, show_data, show_objects, write_data

PAGE_RECORDS = 500
"""The page size when all records are wanted."""


def show_list(
    setup: Setup,
    action: str,
    name: str,
    form: str,
    columns: tuple[Sequence[str], Sequence[str]],
    *,
    limit: int | None,
    cursor: str | None,
    **params: Any,
) -> None:
    """Print the list `name` from `action`. `columns` are those of the normal and the wide table.

    JSON output is one object with all records from the cursor on, up to `limit`. Records are
    written one a line as they arrive, so a long list needs no memory and a pipe can read along.
    """
    if form != "json":
        result = setup.read(action, limit=limit, cursor=cursor, **params)
        if show_data(result):
            return
        narrow, wide = columns
        show_objects(result[name], wide if form == "wide" else narrow)
        if result["cursor"]:
            note(f"There are more: add --cursor {result['cursor']}")
        return
    opening, separator = f'{{"{name}": [\n', ""
    for page in pages(setup, action, name, limit, cursor, params):
        write_data(opening, end="")  # An error before the first page leaves stdout empty.
        for record in page[name]:
            write_data(separator + json_line(record), end="")
            separator = ",\n"
        sys.stdout.flush()
        opening, cursor = "", page["cursor"]
    write_data(f'{opening}\n], "cursor": {json_line(cursor)}}}')


def pages(
    setup: Setup,
    action: str,
    name: str,
    limit: int | None,
    cursor: str | None,
    params: dict[str, Any],
) -> Iterator[dict[str, Any]]:
    left = limit
    while left is None or left > 0:
        count = PAGE_RECORDS if left is None else min(PAGE_RECORDS, left)
        page = setup.read(action, limit=count, cursor=cursor, **params)
        yield page
        cursor = page["cursor"]
        if cursor is None:
            return
        left = None if left is None else left - len(page[name])
