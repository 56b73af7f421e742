"""Carries the daemon's questions to the provider, and its answers back (`hub.actions.rechecks`)."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import TypeAlias

import structlog
import trio

from nefia.api.rechecks import PortalRecheck, ProviderAnswer, Question
from nefia.base.errors import InvalidArgument, NefiaError, TooLarge
from nefia.portal.daemon import Daemon
from nefia.portal.settings import OpenIdSettings

ROUNDS_PER_INTERVAL = 2
"""That leaves half of the interval for the round itself, and for a failover."""
RETRY_SECONDS = 5.0

Refresh: TypeAlias = Callable[[Question], Awaitable[ProviderAnswer]]

_log = structlog.get_logger()


async def run(daemon: Daemon, settings: OpenIdSettings, refresh: Refresh) -> None:
    """Without `recheck` there is one round, in which the daemon deletes any tokens."""
    while True:
        due = trio.current_time() + (settings.recheck or math.inf) / ROUNDS_PER_INTERVAL
        await one_round(daemon, settings.issuer, refresh)
        await trio.sleep_until(due)


async def one_round(daemon: Daemon, issuer: str, refresh: Refresh) -> None:
    answer, logged = None, ""
    while True:
        try:
            question = (await daemon.ask(PortalRecheck(issuer, answer))).question
        except NefiaError as error:
            if error.message != logged:
                _log.warning("recheck_delayed", cause=(logged := error.message))
            if answer and isinstance(error, InvalidArgument | TooLarge):
                # One person with too many claims must not hold up the others.
                answer = ProviderAnswer(answer.number, "failed", answer.refresh_token, cause=logged)
            await trio.sleep(RETRY_SECONDS)  # The answer may have the only copy of a token.
        else:
            if question is None:
                return
            answer = await refresh(question)
