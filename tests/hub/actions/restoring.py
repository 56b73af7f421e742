"""Saves a simulated office's state, restores it, and tells who has access."""

import math
from itertools import count

import pytest
import trio

from nefia.hub.actions.rule_admin import RuleAdmin
from nefia.hub.link.hook_overrides import HookOverrides
from nefia.hub.peers.admission import admit
from nefia.state.records import unless_refused
from nefia.state.restore import encode_step, steps
from tests.hub.actions.office import Office
from tests.node.recovering import restore_n1
from tests.state import old_restore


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


async def begin_restore(office: Office, saved: list, vpn: str = "keep"):
    """Do what the command does, and return a function that sends the last step."""
    name = f"r{next(_restores)}"
    *parts, last = map(encode_step, steps(name, saved, 1, vpn))
    for part in parts:
        await office.ask("snapshot_restore", step=part)

    async def finish() -> None:
        await office.ask("snapshot_restore", step=last, request_id=name)
        await trio.sleep(3)  # A new epoch begins with an election.

    return finish


async def restore(office: Office, saved: list, vpn: str = "keep") -> None:
    await (await begin_restore(office, saved, vpn))()


async def restore_as_0_10(office: Office, saved: list) -> None:
    """Commit the entries of that release's restore, which undoes the peers that `saved` lacks."""
    replica = office.cluster.up[await office.cluster.new_leader()].node.replica
    for step in old_restore.steps(f"r{next(_restores)}", saved, 1, level=11):
        unless_refused(await replica.change(step))
    await trio.sleep(3)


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
