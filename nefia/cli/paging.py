"""Prints lists that the daemon returns page by page."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Sequence
from typing import Any

from nefia.cli.framework import Setup
from nefia.cli.output import STRUCTURED, line, note, show_objects, to_json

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
        if form in STRUCTURED:
            STRUCTURED[form](result)
            return
        narrow, wide = columns
        show_objects(result[name], wide if form == "wide" else narrow)
        if result["cursor"]:
            note(f"There are more: add --cursor {result['cursor']}")
        return
    line(f'{{"{name}": [')
    separator = ""
    for page in pages(setup, action, name, limit, cursor, params):
        for record in page[name]:
            sys.stdout.write(separator + to_json(record))
            separator = ",\n"
        sys.stdout.flush()
        cursor = page["cursor"]
    line(f'\n], "cursor": {json.dumps(cursor)}}}')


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
