"""`nefia kv`: the replicated key-value store.

A service's script may run `nefia kv get` for each item of its work, so this module imports little.
"""

import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import click

from nefia.api.action import Change
from nefia.api.kv import KeyValue, KeyValuePage, KeyVersion, KvDelete, KvGet, KvList, KvPut
from nefia.api.values import MAX_PAGE_RECORDS, MAX_VALUE_BYTES
from nefia.base.errors import InvalidArgument, NotFound, TooLarge
from nefia.cli.field_options import field_option
from nefia.cli.framework import Group, Setup, given, pass_setup, with_retries
from nefia.cli.options import changing, if_needed_option, reading_state
from nefia.cli.output import line, show, show_data, show_records
from nefia.client.admin_client import Answer
from nefia.client.attempts import BETWEEN_LEADERS
from nefia.client.kv_client import socket_of_service, term_of_write
lazy from nefia.cli.paging import show_list
lazy from nefia.cli.retries import through_failover


@click.group(cls=Group)
def kv() -> None:
    """Keep small values, such as a service's cursor, through failovers.

    A service's writes carry its $NEFIA_TERM, and fail with lease_lost once that term is over. The
    store is no place for secrets.
    """


def _conditions[F: Callable[..., Any]](function: F) -> F:
    """Add the options that say when a write is refused."""
    number: dict[str, Any] = {"type": click.IntRange(min=0), "metavar": "N"}
    if_version = field_option(KvPut, "if_version", **number)
    term = field_option(KvPut, "term", **number, note="By default, it is that variable's value.")
    unfenced = click.option("--unfenced", is_flag=True, help="Ignore $NEFIA_TERM.")
    return if_version(term(unfenced(function)))


@kv.command()
@click.argument("key")
@click.option(
    "--default", metavar="VALUE", help="If the key is missing, print this, with the version 0."
)
@reading_state
@pass_setup
def get(setup: Setup, key: str, default: str | None) -> None:
    """Print a key's value. -o json adds its version.

    A file or a pipe gets the value exactly, without an added newline.
    """
    _choose_socket(setup)
    attempt = partial(setup.answer, KvGet(key))
    try:
        answer = with_retries(attempt, setup.timeout, transient=BETWEEN_LEADERS)
    except NotFound:
        if default is None:
            raise
        missing = KeyValue(key, _text(os.fsencode(default)), 0)
        _show_value(missing, missing.value)
    else:
        _show_value(answer, answer.result.value)


def _show_value(result: object, value: str) -> None:
    if show_data(result):
        return
    if sys.stdout.isatty():
        line(value.removesuffix("\n"))  # This replaces the control characters.
    else:
        sys.stdout.buffer.write(value.encode())


@kv.command()
@click.argument("key")
@click.argument("value")
@_conditions
@changing
@pass_setup
def put(
    setup: Setup, key: str, value: str, if_version: int | None, term: int | None, unfenced: bool
) -> None:
    """Store VALUE under KEY. -o json gives the new version.

    If VALUE is -, it is all of stdin. Write -- before any other value that begins with a dash.
    """
    term = term_of_write(term, not unfenced, os.environ)
    text = _text(_read_stdin() if value == "-" else os.fsencode(value))
    answer = _write(setup, KvPut(key, text, if_version, term))
    show(answer, f"{key} has the version {answer.result.version}.")


def _read_stdin() -> bytes:
    content = sys.stdin.buffer.read(MAX_VALUE_BYTES + 1)
    if len(content) > MAX_VALUE_BYTES:
        hint = "store the data elsewhere, and put its name"
        raise TooLarge(f"the value has more than {MAX_VALUE_BYTES} bytes", hint=hint)
    return content


def _text(content: bytes) -> str:
    """Decode a value as UTF-8, whatever the locale is, so that `get` returns the same bytes."""
    try:
        return content.decode()
    except UnicodeDecodeError as error:
        raise InvalidArgument(
            f"the value is not UTF-8 text, at byte {error.start}",
            hint="encode binary data first, for example with base64",
        ) from None


@kv.command()
@click.argument("key")
@_conditions
@if_needed_option
@changing
@pass_setup
def delete(
    setup: Setup,
    key: str,
    if_version: int | None,
    term: int | None,
    unfenced: bool,
    if_needed: bool,
) -> None:
    """Delete a key."""
    term = term_of_write(term, not unfenced, os.environ)
    try:
        answer = _write(setup, KvDelete(key, if_version, term))
    except NotFound:
        if not if_needed:
            raise
        show(KeyVersion(key, 0), f"There is no key {key}; nothing was changed.")
    else:
        show(answer, f"{key} is deleted.")


@kv.command("list")
@click.argument("prefix", default="")
@click.option(
    "--limit",
    type=int,
    help=f"Show at most this many keys. From 1 to {MAX_PAGE_RECORDS}, or more with -o json.",
)
@click.option("--cursor", help="Continue after the previous page, with the cursor that it printed.")
@reading_state
@pass_setup
def list_keys(setup: Setup, /, limit: int | None, **params: Any) -> None:
    """List the keys that begin with PREFIX, with their values.

    A table shows one page, and shortens long values. -o json shows everything.
    """
    _choose_socket(setup)
    show_list(setup, KvList(**given(params)), "entries", limit, _show_page, waits_for_leader=True)


def _show_page(page: KeyValuePage) -> None:
    # A table shows empty text as a dash, which is a value too.
    rows = (((each.key, each.version, each.value or '""'), ()) for each in page.entries)
    show_records("KEY VERSION VALUE", "", rows)


def _write(setup: Setup, request: Change[KeyVersion]) -> Answer[KeyVersion]:
    _choose_socket(setup)
    return through_failover(setup, request)


def _choose_socket(setup: Setup) -> None:
    if not (setup.state_dir or setup.config):
        setup.socket = socket_of_service(os.environ)
