"""Regularly asks the OpenID provider whether each person is still admitted.

The daemon has the refresh tokens and judges the answers (`hub.actions.rechecks`), but only the
portal talks to the provider. In a *round*, each request to the daemon delivers the last answer and
gets the next *question*, one person's token, until nobody is left.
"""

from collections.abc import Awaitable, Callable
from typing import TypeAlias

import structlog
import trio

from nefia.api.hub.rechecks import PortalRecheck, ProviderAnswer, Question
from nefia.base.errors import InvalidArgument, NefiaError, TooLarge
from nefia.portal.daemon import Daemon
from nefia.portal.settings import OpenIdSettings

ROUNDS_PER_INTERVAL = 2
"""That leaves half of the interval for the round itself, and for a failover."""
RETRY_SECONDS = 5.0
UPKEEP_SECONDS = 60.0
"""Without `recheck`, a round asks nobody. The daemon only deletes tokens and starts lifetimes."""

Refresh: TypeAlias = Callable[[Question], Awaitable[ProviderAnswer]]

_log = structlog.get_logger()


async def run(
    daemon: Daemon,
    settings: OpenIdSettings,
    refresh: Refresh,
    is_down: Callable[[], Awaitable[bool]],
) -> None:
    pause = settings.recheck / ROUNDS_PER_INTERVAL if settings.recheck else UPKEEP_SECONDS
    while True:
        due = trio.current_time() + pause
        is_provider_down = bool(settings.recheck) and await is_down()
        await one_round(daemon, settings.issuer, refresh, is_provider_down=is_provider_down)
        await trio.sleep_until(due)


async def one_round(
    daemon: Daemon, issuer: str, refresh: Refresh, *, is_provider_down: bool = False
) -> None:
    answer = None
    logged = ""
    while True:
        try:
            question = (await daemon.ask(PortalRecheck(issuer, answer, is_provider_down))).question
        except NefiaError as error:
            if error.message != logged:
                logged = error.message
                _log.warning("recheck_delayed", cause=logged)
            if answer and isinstance(error, InvalidArgument | TooLarge):
                # One person with too many claims must not hold up the others.
                answer = ProviderAnswer(answer.number, "failed", answer.refresh_token, cause=logged)
            await trio.sleep(RETRY_SECONDS)  # The answer may have the only copy of a token.
        else:
            if question is None:
                return
            answer = await refresh(question)
