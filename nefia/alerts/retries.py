"""Tries a message again for the targets that lack it, while others have it already.

A mail goes to Ann and Bob, and the server accepts it only for Ann. The attempt's `Receipt` lists
the *targets* that were reached, so the next attempt goes only to Bob.
"""

from collections.abc import Awaitable, Callable

import structlog
from msgspec.structs import replace

from nefia.alerts.delivery import Receipt
from nefia.base.clock import NodeClock, sleep

FIRST_PAUSE_SECONDS = 2.0
"""The first retry is always made, since another server may make it and get another answer."""
FURTHER_PAUSES_SECONDS = (15.0, 45.0, 120.0, 240.0)
"""For a temporary refusal. Together they outlast the usual greylisting."""
LOOK_SECONDS = 1.0

_log = structlog.get_logger("nefia.alerts")


async def reach_the_rest(
    clock: NodeClock,
    channel: str,
    receipt: Receipt,
    attempt: Callable[[tuple[str, ...]], Awaitable[Receipt]],
    is_outdated: Callable[[], bool],
) -> Receipt:
    """Return the last receipt. `attempt` takes the targets to skip.

    It gives up once the message `is_outdated`, so that no "is down" follows its own all-clear.
    """
    if receipt.error:
        await sleep(clock, FIRST_PAUSE_SECONDS)
        receipt = _more_telling(receipt, await attempt(receipt.reached))
    for pause in FURTHER_PAUSES_SECONDS:
        if not receipt.error or receipt.is_final:
            break
        with clock.deadline_scope(clock.now() + pause):
            while not is_outdated():
                await sleep(clock, LOOK_SECONDS)
            break  # The message is outdated. If the pause ends first, this line is skipped.
        receipt = await attempt(receipt.reached)
    if receipt.error:
        _log.warning("alert_missed", channel=channel, reason=receipt.error)
    return receipt


def _more_telling(old: Receipt, new: Receipt) -> Receipt:
    """A standby that reaches no channel must not hide why the channel has refused."""
    if new.error and old.is_final and not new.is_final:
        return replace(old, reached=new.reached)
    return new
