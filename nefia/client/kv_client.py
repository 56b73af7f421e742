"""`kv` of both clients, and what all clients of the store take from a service's variables.

`nefia kv` imports this module, so it imports nothing heavy.
"""

import os
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path
from typing import Protocol

from nefia.api import kv as api
from nefia.api.action import Consistency, Request
from nefia.api.kv import KeyValue as KeyValue
from nefia.api.sockets import GRANT_HINT, SOCKET_VARIABLE
from nefia.api.values import LONG_PAGE_RECORDS
from nefia.base.errors import InvalidArgument, NotFound, Permission
from nefia.client.blocking import Pages, blocking, iterating
from nefia.client.state_dir import is_denied
from nefia.guard import OWN_SOCKET, OWN_WORKER_SOCKET, STATE_DIR, TERM

MAX_TERM_DIGITS = 19

_path = lru_cache(maxsize=8)(Path)
"""Parsing the paths of a service's variables each time would take a third of each call."""


class Ask(Protocol):
    """Returns the result of a request, which it repeats through failovers.

    A write without a `request_id` gets one (`attempts.SlotAttempts`).
    """

    async def __call__[R](
        self, request: Request[R], request_id: str | None, consistency: Consistency | None
    ) -> R: ...


class _Store:
    """Each function below whose `self` is one is a method of both clients (`blocking`)."""

    def __init__(self, ask: Ask, environ: Mapping[str, str] | None = None) -> None:
        self._ask = ask
        self._environ = environ

    def _term_of_write(self, term: int | None, fenced: bool) -> int | None:
        return term_of_write(term, fenced, os.environ if self._environ is None else self._environ)


async def get(
    self: _Store, key: str, *, default: str | None = None, local: bool = False
) -> KeyValue:
    """Return a key with its value and version.

    If it is missing, this raises NotFound, or returns `default` with the version 0.
    """
    if default is not None:
        require_text("default", default)
    try:
        found = await self._ask(api.KvGet(key), None, consistency_of(local))
    except NotFound:
        if default is None:
            raise
        return KeyValue(key, default, 0)
    return KeyValue(key, found.value, found.version)


async def put(
    self: _Store,
    key: str,
    value: str,
    *,
    if_version: int | None = None,
    term: int | None = None,
    fenced: bool = True,
    request_id: str | None = None,
) -> KeyValue:
    """Store `value`, and return it with its new version."""
    require_text("value", value)
    put = api.KvPut(key, value, if_version, self._term_of_write(term, fenced))
    return KeyValue(key, value, (await self._ask(put, request_id, None)).version)


async def delete(
    self: _Store,
    key: str,
    *,
    if_version: int | None = None,
    missing_ok: bool = False,
    term: int | None = None,
    fenced: bool = True,
    request_id: str | None = None,
) -> None:
    """Delete a key. If it is missing, this raises NotFound unless `missing_ok` is true."""
    delete = api.KvDelete(key, if_version, self._term_of_write(term, fenced))
    try:
        await self._ask(delete, request_id, None)
    except NotFound:
        if not missing_ok:
            raise


def entries(self: _Store, prefix: str = "", *, local: bool = False) -> Pages[KeyValue]:
    """Yield the keys that begin with `prefix`, in order. They are fetched page by page."""

    async def fetch(cursor: str) -> tuple[list[KeyValue], str | None]:
        listing = api.KvList(prefix, LONG_PAGE_RECORDS, cursor)
        page = await self._ask(listing, None, consistency_of(local))
        return page.entries, page.cursor

    return Pages(fetch)


class KvClient(_Store):
    """The key-value store. See docs/guides/kv.md.

    A write carries `term`, or else `$NEFIA_TERM`, and raises LeaseLost once that term is over.
    `fenced=False` drops the variable's term. With `if_version`, a write raises Conflict unless the
    key has that version, where 0 means that it is absent. A read with `local` asks no leader, and
    may be stale.
    """

    get = blocking(get)
    put = blocking(put)
    delete = blocking(delete)
    list = iterating(entries)


class AsyncKvClient(_Store):
    """The methods of `KvClient` to await. `list` is for `async for`."""

    get = get
    put = put
    delete = delete
    list = entries


def require_text(name: str, value: object) -> None:
    """Refuse what `get` would not return. A Decimal or a date would be sent as text unnoticed."""
    if not isinstance(value, str):
        raise InvalidArgument(
            f"{name} must be text, as all values are, not {type(value).__name__}",
            hint="convert it first, for example with str() or json.dumps()",
        )


def consistency_of(local: bool) -> Consistency | None:
    return "local" if local else None


def term_of_write(term: int | None, fenced: bool, environ: Mapping[str, str]) -> int | None:
    """Return the term that a write carries, or None if it is unfenced. Raises InvalidArgument."""
    if not fenced:
        if term is not None:
            raise InvalidArgument("a write cannot both have a term and be unfenced")
        return None
    text = environ.get(TERM)
    if term is not None or not text:
        return term
    if not (text.isascii() and text.isdigit() and len(text) <= MAX_TERM_DIGITS):
        raise InvalidArgument(
            f"${TERM} is not a term, so the write cannot be fenced",
            hint="pass the variable on as nefia has set it",
        )
    return int(text)


def socket_of_service(environ: Mapping[str, str]) -> Path | None:
    """Return the socket on which a service reaches the daemon that has started it.

    Return None outside a service, or if its variables name another daemon. Raises Permission.
    """
    admin = environ.get(OWN_SOCKET)
    if not admin or environ.get(SOCKET_VARIABLE) or environ.get("NEFIA_CONFIG"):
        return None
    state_dir = environ.get(STATE_DIR)
    if state_dir and _path(state_dir) != _path(os.path.dirname(admin)):
        return None
    if not is_denied(admin):
        return _path(admin)
    if workers := environ.get(OWN_WORKER_SOCKET):
        return _path(workers)
    raise Permission(f"this service's user may not use the admin socket {admin}", hint=GRANT_HINT)
