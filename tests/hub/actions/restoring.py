"""Saves a simulated office's state, restores it, and tells who has access."""

from __future__ import annotations

import math
from itertools import count

import pytest
import trio

from nefia.hub.actions.rule_admin import RuleAdmin
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.peers.admission import admit
from nefia.state.restore import encode_step, steps
from nefia.state.tunnels.rights import decode_rights
from tests.hub.actions.office import Office
from tests.node.recovering import restore_n1


@pytest.fixture(autouse=True)
def without_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    async def is_ready(*_) -> None:
        """The first rule would make the leader probe nftables."""

    monkeypatch.setattr(RuleAdmin, "_require_ready", is_ready)


async def restore_alone(cluster) -> None:
    await restore_n1(cluster)
    await cluster.start("n1")


GROUPS, TARGETS = ("office", "contractors", "guests"), ("hub", "internet", "10.1.0.0/16")
_restores = count()


def save(office: Office) -> list:
    return [*office.cluster.up[office.cluster.leader].machine.snapshot_records()]


async def begin_restore(office: Office, saved: list):
    """Do what the command does, and return a function that sends the last step."""
    records, cursor, name = [], "0", f"r{next(_restores)}"
    while cursor:
        page = await office.ask("snapshot_rights", cursor=cursor)
        records, cursor = records + page["records"], page["cursor"]
    *parts, last = map(encode_step, steps(name, saved, 1, decode_rights(records)))
    for part in parts:
        await office.ask("snapshot_restore", step=part)

    async def finish() -> None:
        await office.ask("snapshot_restore", step=last, request_id=name)
        await trio.sleep(3)  # A new epoch begins with an election.

    return finish


async def restore(office: Office, saved: list) -> None:
    await (await begin_restore(office, saved))()


def access(office: Office) -> dict[str, tuple[set[str], float]]:
    """Return what the hub lets each key reach, and until when."""
    node = office.cluster.up[office.cluster.leader].node
    registry = office.tunnels_of(node)["wg0"].store.registry()
    admitted = admit("wg0", office.files["wg0"], registry, {}, HookOverrides())
    found, rules, records = {}, admitted.restriction, registry.records_for("wg0", ())
    for key, peer in admitted.peers.items():
        group = rules and rules.groups[min(peer.networks)]
        targets = {it.to for it in rules.access.rules_of(group)} if rules else {"any"}
        end = (key in records and records[key].expires_ms) or math.inf
        found[key] = {"any", *TARGETS} if "any" in targets else targets, end
    return found
