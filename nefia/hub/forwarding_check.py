"""The eligibility check that a gateway's host forwards, where nefia cannot turn that on."""

from collections.abc import Iterator, Sequence

import trio

from nefia.base.container import how_to_turn_on, is_container
from nefia.config.schema.services import ServiceConfig, WireguardConfig
from nefia.hub.link import forwarding
from nefia.services.checks.eligibility import Condition

INTERVAL_SECONDS = 3.0
FAILURES = 1
SUCCESSES = 1


def conditions(services: Sequence[ServiceConfig]) -> Iterator[Condition]:
    for each in services:
        if is_container() and isinstance(each, WireguardConfig) and each.gateway:
            yield Condition("forwarding", each.name, _ask, INTERVAL_SECONDS, FAILURES, SUCCESSES)


async def _ask() -> str:
    await trio.lowlevel.checkpoint()
    if forwarding.is_ipv4_off():
        sysctl = forwarding.IPV4_FORWARDING
        return (
            f"{sysctl} is 0; {how_to_turn_on([sysctl])}. That leaves it to an installed Docker, so "
            "start Docker, or set it in /etc/sysctl.d"
        )
    return ""
