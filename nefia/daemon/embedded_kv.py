"""The key-value store for a program that embeds a node: `node.kv`."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar
from typing import Any

import trio

from nefia.api import kv as api
from nefia.api.action import Request
from nefia.api.kv import KeyValue
from nefia.base.errors import NefiaError, NotFound
from nefia.client.admin_client import DEFAULT_TIMEOUT_SECONDS
from nefia.client.attempts import RETRY_SECONDS, SlotAttempts, pauses
from nefia.client.kv_client import require_text, term_of_write
from nefia.services.interface import Tenure

_term_of_serve: ContextVar[int | None] = ContextVar("term_of_serve", default=None)


async def serve_fenced(serve: Callable[[Tenure], Awaitable[None]], tenure: Tenure) -> None:
    """Run a program's service, so that its writes carry the term of `tenure`."""
    token = _term_of_serve.set(tenure.term)
    try:
        await serve(tenure)
    finally:
        _term_of_serve.reset(token)


class EmbeddedKv:
    """The methods of `nefia.Client().kv`, for Trio. They work on any node.

    Within `serve` and the tasks that it starts, a write carries the tenure's term. `$NEFIA_TERM` is
    ignored, since it is the term of another cluster, which runs this program as a service.
    """

    def __init__(
        self, ask: Callable[..., Awaitable[dict[str, Any]]], is_over: Callable[[], bool]
    ) -> None:
        self._ask = ask
        self._is_over = is_over

    async def get(self, key: str, *, default: str | None = None, local: bool = False) -> KeyValue:
        """Return a key with its value and version.

        If it is missing, this raises NotFound, or returns `default` with the version 0.
        """
        if default is not None:
            require_text("default", default)
        try:
            found = await self._read(api.KvGet(key), local)
        except NotFound:
            if default is None:
                raise
            return KeyValue(key, default, 0)
        return KeyValue(key, found.value, found.version)

    async def put(
        self,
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
        written = await self._retried(put, request_id)
        return KeyValue(key, value, written.version)

    async def delete(
        self,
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
            await self._retried(delete, request_id)
        except NotFound:
            if not missing_ok:
                raise

    async def list(self, prefix: str = "", *, local: bool = False) -> AsyncIterator[KeyValue]:
        """Yield the keys that begin with `prefix`, in order. They are fetched page by page."""
        cursor: str | None = ""
        while cursor is not None:
            page = await self._read(api.KvList(prefix, cursor=cursor), local)
            for entry in page.entries:
                yield entry
            cursor = page.cursor

    def _term_of_write(self, term: int | None, fenced: bool) -> int | None:
        if term is None and fenced:
            return _term_of_serve.get()
        return term_of_write(term, fenced, {})

    async def _read[R](self, request: Request[R], local: bool) -> R:
        return await self._retried(request, None, consistency="local" if local else "linearizable")

    async def _retried[R](self, request: Request[R], request_id: str | None, **options: str) -> R:
        """Repeat a request through a failover, as `nefia.Client` does."""
        deadline = trio.current_time() + DEFAULT_TIMEOUT_SECONDS
        pause = pauses(RETRY_SECONDS)
        with SlotAttempts(request, request_id) as attempts:
            params = attempts.request_in_slot.params() | options
            if attempts.request_id:
                params["request_id"] = attempts.request_id
            while True:
                try:
                    return request.result_of(
                        await self._ask(request.action, forward=True, **params)
                    )
                except NefiaError as error:
                    is_last = self._is_over() or trio.current_time() >= deadline
                    attempts.raise_if_final(error, is_last=is_last)
                await trio.sleep(next(pause))
