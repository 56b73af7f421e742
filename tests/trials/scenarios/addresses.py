"""Machines that change their addresses, and a machine that is cloned."""

from __future__ import annotations

from tests.trials.hub import Hub, form


def one_returns(hub: Hub) -> None:
    """The leader loses its power and returns."""
    form(hub)
    leader = hub.settled()
    hub.switch_off(leader)
    hub.leader()
    hub.switch_on(leader)
    hub.settled()


SCENARIOS = [one_returns]
