"""Gets the portal's certificate by ACME, and renews it.

The process remembers nothing. Each round loads the replicated `AcmeState`, and each step is saved
before the CA can act on it: the account's key before the account exists, the pause before the
attempt, and the certificate's key before it is signed. So no crash or failover loses a certificate
or escapes a pause. Only the time of the next question about an early renewal is not saved, so a new
process asks at once.
"""

import math
import re
import ssl
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

import structlog
import trio
from msgspec.structs import replace
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.types import Receive, Scope, Send

from nefia.api.hub.acme import MAX_ERROR_CHARACTERS, AcmeState, PortalLoadAcme, PortalSaveAcme
from nefia.base.errors import NefiaError
from nefia.base.text import format_second, printable
from nefia.config.schema.portal import PortalConfig
from nefia.portal.acme_client import AcmeClient, new_key, thumbprint
from nefia.portal.daemon import Daemon
from nefia.tls.keystore import pem_in_memory
from nefia.tls.openssl import x509

ROUND_SECONDS = 5.0
RENEWAL_AGE = 2 / 3
"""The share of its life after which a certificate is renewed, unless the CA asks for it sooner."""
ADVICE_SECONDS = 21_600
"""The pause between two questions about an early renewal, if the CA names none."""
MIN_ADVICE_SECONDS = 60
MAX_ADVICE_SECONDS = 86_400
"""The bounds of that pause, which RFC 9773 suggests."""
ADVICE_RETRY_SECONDS = 3_600
PAUSES_SECONDS = (60, 300, 900, 2_700, 7_200, 21_600)
"""After each attempt in a row. Let's Encrypt allows five failed validations an hour."""
MAX_RETRY_AFTER_SECONDS = 8 * 86_400
"""The longest limits of Let's Encrypt last a week."""
POLL_SECONDS = 1.0
ORDER_SECONDS = 120.0
"""An order that takes longer is left to the next attempt."""

_NO_ORDER = {"order_url": "", "order_key": ""}
_IDLE = {**_NO_ORDER, "attempts": 0, "error": "", "retry_at": 0, "retry_after": 0}
_CHALLENGE = re.compile(r"/\.well-known/acme-challenge/([A-Za-z0-9_-]{1,256})")

_log = structlog.get_logger("nefia.portal")


class CertificateKeeper:
    """Keeps the newest certificate in `tls`. Before the first one, handshakes fail."""

    def __init__(
        self,
        config: PortalConfig,
        daemon: Daemon,
        connect: Callable[[], AcmeClient],
        now: Callable[[], float] = time.time,
    ) -> None:
        assert config.acme is not None
        self._url = config.url
        self._host = config.host
        self._directory = config.acme.directory
        self._daemon = daemon
        self._connect = connect
        self._now = now
        self._state = AcmeState()
        self._served = ""
        self._ask_at = 0.0
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """The daemon's errors are ignored here, since it shows them in its status."""
        with suppress(NefiaError):
            await self._load()
        task_status.started()
        while True:
            with suppress(NefiaError):
                await self.renew_if_due()
            await trio.sleep(ROUND_SECONDS)

    async def answer_http(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve port 80. The answer follows from the token, so any leader can give it."""
        response: Response = RedirectResponse(f"{self._url}/")
        if (found := _CHALLENGE.fullmatch(scope["path"])) and self._state.order_url:
            response = PlainTextResponse(f"{found[1]}.{thumbprint(self._state.account_key)}")
        await response(scope, receive, send)

    async def renew_if_due(self) -> None:
        """Raises the daemon's NefiaError."""
        await self._load()
        if not self._is_due(self._now()):
            await self._heed_advice()
        if not self._is_due(self._now()):
            if self._state.error:  # It was due only by a wrong clock.
                await self._save(error="", attempts=0)
            return
        if self._is_paused():
            return
        await self._save(
            account_key=self._state.account_key or new_key(),
            attempts=self._state.attempts + 1,
            retry_at=self._after_pause(self._state.attempts),
        )
        with closing(self._connect()) as ca:
            try:
                await self._accept(await self._obtain(ca))
            except NefiaError:
                raise
            except Exception as error:  # No answer of a CA may end the portal.
                await self._give_up(ca, error)

    async def _heed_advice(self) -> None:
        """Want a new certificate if the CA asks for that, as it does before it revokes one."""
        if 0 < self._ask_at - self._now() <= MAX_ADVICE_SECONDS:
            return
        self._ask_at = self._now() + ADVICE_RETRY_SECONDS
        certificate = self._state.certificate
        with closing(self._connect()) as ca:
            try:
                left = await trio.to_thread.run_sync(ca.seconds_until_renewal, certificate)
            except Exception as error:  # The renewal by age needs no advice.
                why = printable(ca.explain(error), MAX_ERROR_CHARACTERS)
                _log.info("portal_renewal_advice_failed", error=why)
                return
        pause = min(left, ca.pause_seconds or ADVICE_SECONDS, MAX_ADVICE_SECONDS)
        self._ask_at = self._now() + max(pause, MIN_ADVICE_SECONDS)
        if left <= 0:
            _log.info("portal_renewal_advised")
            await self._save(is_wanted=True)

    async def _load(self) -> None:
        state = await self._daemon.ask(PortalLoadAcme())
        self._state = state
        if (state.host, state.directory) != (self._host, self._directory):
            if state.host != self._host:
                state = replace(state, certificate="", not_before=0, not_after=0)
                self._state = state
            await self._save(host=self._host, directory=self._directory, is_wanted=True, **_IDLE)
        if state.certificate and state.certificate != self._served:
            try:
                _install(state.certificate, self.tls)
                self._served = state.certificate
            except OSError:
                await self._save(certificate="", not_before=0, not_after=0)

    async def _save(self, **changes: Any) -> None:
        self._state = replace(self._state, **changes)
        await self._daemon.ask(PortalSaveAcme(state=self._state))

    def _is_due(self, now: float) -> bool:
        begin = self._state.not_before
        end = self._state.not_after
        return self._state.is_wanted or now >= begin + RENEWAL_AGE * (end - begin)

    def _is_paused(self) -> bool:
        """Tell whether our own back-off or the CA's Retry-After still lasts.

        A pause that is twice as long as its limit was set by a wrong clock, and is ignored.
        """
        own = self._state.retry_at - self._now()
        asked = self._state.retry_after - self._now()
        return 0 < own < 2 * PAUSES_SECONDS[-1] or 0 < asked < 2 * MAX_RETRY_AFTER_SECONDS

    def _after_pause(self, number: int) -> int:
        return math.ceil(self._now() + PAUSES_SECONDS[min(number, len(PAUSES_SECONDS) - 1)])

    async def _obtain(self, ca: AcmeClient) -> str:
        """Return the chain for `order_key`."""
        await trio.to_thread.run_sync(ca.sign_in, self._state.account_key)
        # With a clock that is far ahead, each new certificate would be due at once too.
        if not self._is_due(ca.date + PAUSES_SECONDS[-1]):
            raise ValueError(f"this node's clock is ahead: the CA has {format_second(ca.date)}")
        present = self._state.certificate
        url = self._state.order_url or await trio.to_thread.run_sync(ca.order, present)
        # The next leader may go on at once, since that costs no further order.
        await self._save(order_url=url, order_key=self._state.order_key or new_key(), retry_at=0)
        deadline = trio.current_time() + ORDER_SECONDS
        while not (chain := await trio.to_thread.run_sync(ca.advance, url, self._state.order_key)):
            if ca.pause_seconds > deadline - trio.current_time():
                raise TimeoutError("the CA has not finished the order yet")
            await trio.sleep(max(ca.pause_seconds, POLL_SECONDS))
        return chain

    async def _accept(self, chain: str) -> None:
        certificate = self._state.order_key + chain
        _install(certificate, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))  # It must fit its key.
        leaf = x509.load_pem_x509_certificate(chain.encode())
        begin = leaf.not_valid_before_utc.timestamp()
        end = leaf.not_valid_after_utc.timestamp()
        # The pause bounds the orders even if the new certificate seems due at once.
        retry_at = int(self._now() + min((end - begin) / 3, PAUSES_SECONDS[-1]))
        await self._save(
            certificate=certificate,
            not_before=int(begin),
            not_after=int(end),
            is_wanted=False,
            **_IDLE | {"retry_at": retry_at},
        )
        await self._load()
        _log.info("portal_certificate_issued", expires_at=format_second(end))

    async def _give_up(self, ca: AcmeClient, error: Exception) -> None:
        why = printable(ca.explain(error), MAX_ERROR_CHARACTERS)
        _log.warning("portal_certificate_failed", error=why)
        asked = min(ca.pause_seconds, MAX_RETRY_AFTER_SECONDS)
        await self._save(
            error=why,
            retry_at=self._after_pause(self._state.attempts - 1),
            retry_after=math.ceil(self._now() + asked) if asked > 0 else 0,
            **{} if ca.is_transient(error) else _NO_ORDER,
        )


def _install(certificate: str, context: ssl.SSLContext) -> None:
    with pem_in_memory(certificate.encode()) as path:
        context.load_cert_chain(path, password=b"")
