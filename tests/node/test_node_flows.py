"""The requests to conntrackd and its status, with a fake. end_to_end/test_flows uses a real one."""

from collections.abc import Iterable
from ipaddress import ip_interface
from pathlib import Path

import pytest
import trio
from attrs import evolve
from structlog.testing import capture_logs

from nefia.base.errors import ServiceFailed
from nefia.config.schema.services import AddressConfig, WireguardConfig
from nefia.services.conntrack import conntrackd
from nefia.services.conntrack import sync as flows
from nefia.services.conntrack.conntrackd import CacheStats, Control, SyncLink
from nefia.services.conntrack.sync import POLL_SECONDS, ConntrackSync
from nefia.state.commands import AcquireTenure
from tests.node.cluster import Cluster
from tests.node.simulated import at_once
from tests.services.remarks import warning_of

pytestmark = pytest.mark.realtime

ADDRESS = AddressConfig(
    name="a", address="192.0.2.10/24", interface="eth0", flows=True, flows_interface="eth0"
)
TUNNEL = WireguardConfig(name="t", config=Path("wg0.conf"))
RESEND = [Control.FLUSH_EXTERNAL, Control.READ_KERNEL, Control.SEND_ALL]


class Gateway:
    """The flow synchronization of the follower n2, with its machine's addresses and conntrackd."""

    def __init__(self, cluster: Cluster) -> None:
        self.flows = ConntrackSync(cluster.up["n2"].node, cluster.up["n2"].clock, [ADDRESS, TUNNEL])
        self.addresses = [("eth0", "fd00::2/64"), ("eth0", "192.0.2.2/24")]
        self.asked: list[Control] = []
        self.text = self.failure = ""

    def links(self, cluster_id: str) -> list[SyncLink]:
        return [SyncLink(cluster_id, name, 1, ip_interface(at)) for name, at in self.addresses]

    async def configure(self, link: SyncLink, ignored: Iterable[str]) -> bool:
        before, self.text = self.text, conntrackd.configuration(link, ignored)
        return before != self.text

    async def ask(self, control: Control) -> None:
        await self.stats()
        self.asked.append(control)

    async def stats(self) -> CacheStats:
        if self.failure == "has not answered":
            await trio.sleep_forever()
        if self.failure == "does not run":
            raise ServiceFailed("conntrackd does not run")
        packets = 0 if self.failure == "hears no other node" else int(trio.current_time())
        return CacheStats(0, conntrackd.MAX_FLOWS if self.failure == "is full" else 0, packets)


@pytest.fixture
async def gateway(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Gateway:
    made = Gateway(cluster)
    # Each simulated second of a cluster costs real time.
    for name in ("RESEND_SECONDS", "TIMEOUT_SECONDS", "PURGE_SECONDS"):
        monkeypatch.setattr(flows, name, 3 * POLL_SECONDS)
    for name in ("configure", "ask", "stats"):
        monkeypatch.setattr(conntrackd, name, getattr(made, name))
    monkeypatch.setattr(flows, "_local_links", made.links)
    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    monkeypatch.setattr(flows, "HAS_SERVED", tmp_path / "has-served")
    cluster.nursery.start_soon(made.flows.run)
    await trio.sleep(2 * POLL_SECONDS)
    return made


async def serve(gateway: Gateway, seconds: float) -> list[Control]:
    """Run a tenure of that length. Return the requests made before the services could start."""
    async with trio.open_nursery() as nursery:
        with trio.fail_after(flows.COMMIT_SECONDS + 0.1):
            await nursery.start(gateway.flows.serve)
        before = [*gateway.asked]
        nursery.cancel_scope.deadline = trio.current_time() + seconds
    return before


async def test_a_tenure_begins_with_the_commit_and_resends_all(gateway: Gateway) -> None:
    assert Control.COMMIT in await serve(gateway, 1.5 * flows.RESEND_SECONDS)
    assert gateway.asked == [Control.COMMIT, *RESEND, *RESEND]


async def test_a_resumed_term_does_not_commit_the_flows_again(gateway: Gateway) -> None:
    await serve(gateway, POLL_SECONDS)
    await serve(gateway, POLL_SECONDS)
    assert gateway.asked == [Control.COMMIT, *RESEND, *RESEND]


@pytest.mark.parametrize(
    "failure", ["does not run", "has not answered", "hears no other node", "is full"]
)
async def test_a_failure_blocks_nothing_and_is_reported_while_it_lasts(
    gateway: Gateway, failure: str
) -> None:
    gateway.failure = failure
    await serve(gateway, flows.TIMEOUT_SECONDS + 3 * POLL_SECONDS)
    assert f"may not survive a failover, since conntrackd {failure}" in warning_of(gateway.flows)
    gateway.failure = ""
    await trio.sleep(flows.TIMEOUT_SECONDS + POLL_SECONDS + 0.001)  # A check may just have begun.
    assert not warning_of(gateway.flows)


@pytest.mark.parametrize(("has_served", "another_serves"), [(1, 1), (1, 0), (0, 1)])
async def test_the_kernel_is_purged_only_of_a_tenure_that_has_a_successor(
    cluster: Cluster, gateway: Gateway, has_served: int, another_serves: int
) -> None:
    gateway.failure = "is full"  # That is no reason to keep the flows.
    if has_served:
        await serve(gateway, 1)
    if another_serves:
        await cluster.up["n1"].node.replica.change(AcquireTenure(cluster.up["n1"].raft.term))
    await trio.sleep(flows.PURGE_SECONDS - 1.5 * POLL_SECONDS)
    assert Control.FLUSH_KERNEL not in gateway.asked
    assert (Control.FLUSH_INTERNAL in gateway.asked) == has_served * another_serves
    await trio.sleep(4 * POLL_SECONDS)
    assert gateway.asked.count(Control.FLUSH_KERNEL) == has_served * another_serves


async def test_own_and_virtual_addresses_are_ignored_under_any_leader(gateway: Gateway) -> None:
    before = gateway.text
    for line in ("4_interface 192.0.2.2", "6_address fd00::2", "4_address 192.0.2.10"):
        assert f"IPv{line}\n" in before
    gateway.addresses[:0] = [("eth0", ADDRESS.address), ("wg0", "10.77.0.1/24")]
    await trio.sleep(2 * POLL_SECONDS)
    assert gateway.text == before
    gateway.addresses.append(("eth1", "10.88.0.2/24"))
    await trio.sleep(2 * POLL_SECONDS)
    assert "IPv4_address 10.88.0.2\n" in gateway.text


async def test_a_reload_takes_effect_within_a_tenure(
    gateway: Gateway, nursery: trio.Nursery
) -> None:
    gateway.flows.take([evolve(ADDRESS, flows=False)])
    await nursery.start(gateway.flows.serve)
    await trio.sleep(2 * POLL_SECONDS)
    assert (gateway.asked, gateway.flows.status()) == ([], None)
    gateway.flows.take([evolve(ADDRESS, flows_interface="eth9")])
    await trio.sleep(POLL_SECONDS)
    assert gateway.asked == RESEND
    assert "no address of its own on eth9" in warning_of(gateway.flows)


async def test_a_reload_within_a_poll_does_not_fail_it(gateway, monkeypatch):
    def links_after_a_reload(cluster_id):
        gateway.flows.take([evolve(ADDRESS, flows=False)])
        return gateway.links(cluster_id)

    monkeypatch.setattr(flows, "_local_links", links_after_a_reload)
    with capture_logs() as logs:
        await trio.sleep(2 * POLL_SECONDS)
    assert gateway.flows.status() is None
    assert "flows_at_risk" not in [each["event"] for each in logs]
