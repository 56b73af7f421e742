"""The services follow a role that one node has, and lacking it is nobody's fault."""

from random import Random

import pytest
import trio

from nefia.alerts.news import is_alerting
from nefia.base.errors import CannotServe
from nefia.config.schema.services import HookConfig
from nefia.diagnosis.why import degradations, explanation
from tests.node.service_stubs import NEEDS_LINK, ServiceCluster
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow

NODES = ("n1", "n2", "n3")
GRACE = 6.0
FOLLOWS_SECONDS = 3 * 0.5 + 1
"""Three failed checks, and a switchover."""


class Site(ServiceCluster):
    """The service `a` follows a role, and `b` has an ordinary check."""

    def __init__(self, nodes, nursery):
        super().__init__(nodes, nursery)
        check = {"can_run": ("true",), "check_interval": 0.5}
        role = HookConfig(name="a", can_run_is_role=True, role_grace=GRACE, **check)
        self.needs = [*NEEDS_LINK, role, HookConfig(name="b", **check)]

    async def _run_check(self, process, check):
        process.node.conditions.add_source(check.remarks)
        await super()._run_check(process, check)

    async def give_role(self, *holders, seconds=FOLLOWS_SECONDS):
        for name in NODES:
            if name in holders:
                self.failing[name].discard("a")
            else:
                self.failing[name].add("a")
        await trio.sleep(seconds)

    @property
    def server(self):
        (name,) = {life.node for life in self.lives.running()}
        return name

    def node(self, name):
        return self.cluster.up[name].node

    def faults(self, name):
        """Return the codes. `status --check` and `why` must tell of the same faults."""
        status = self.node(name).status()
        for each in status.faults:
            assert each.message in degradations(status)
        assert any(it.level == "fault" for it in explanation(status)) == bool(status.faults)
        return [each.code for each in status.faults]

    def alerts(self):
        history = self.node(self.server).machine.history_after(0)
        return [line.detail for line in history if is_alerting(line)]


@pytest.fixture
async def site(nodes, nursery):
    made = Site(nodes, nursery)
    await made.give_role("n1", seconds=0)
    await nodes.form(*NODES)
    await trio.sleep(1)
    return made


@pytest.mark.parametrize("seed", mostly_for_release(range(6), landing=1))
async def test_the_services_follow_at_once_and_nothing_is_reported(site, seed):
    """Between two holders, nobody may have the role for a moment, or both."""
    random = Random(seed)
    site.prefer(random.choice(NODES), 100)
    for _ in range(8):
        old = site.server
        new = random.choice([each for each in NODES if each != old])
        between = random.choice([(), (old, new)])
        await site.give_role(*between, seconds=random.uniform(0, 3))
        await site.give_role(new)
        assert site.server == new
        for name in NODES:
            assert degradations(site.node(name).status()) == []
    await trio.sleep(25)
    assert site.server == new
    assert site.node(new).member_health.placement.strikes == {}
    assert site.node(new).status().service_tolerance == 1
    assert site.alerts() == []
    assert site.lives.overlaps() == []


@pytest.mark.release
@pytest.mark.parametrize(
    ("holders", "code"), [((), "role_vacant"), (("n1", "n3"), "role_contested")]
)
async def test_no_holder_or_two_are_a_fault_after_the_grace(site, holders, code):
    await site.give_role(*holders, seconds=GRACE - 1)
    assert site.faults("n1") == []
    assert any(" on n1; this becomes a warning" in it for it in site.node("n1").status().notices)
    await trio.sleep(18)
    assert site.server == "n1"
    assert [site.faults(name) for name in NODES] == [[code]] * 3
    (alert,) = site.alerts()
    assert code in alert
    await site.give_role("n3")
    assert site.server == "n3"
    assert site.faults("n3") == []


@pytest.mark.release
async def test_a_holder_that_cannot_lead_is_a_fault(site, nodes):
    await nodes.ask("n1", "drain", id="n2")
    await site.give_role("n2", seconds=GRACE + 2)
    assert site.server == "n1"
    assert site.faults("n1") == ["role_not_followed"]


@pytest.mark.release
@pytest.mark.parametrize("failure", ["crash", "isolate", "pause"])
async def test_a_lost_holders_last_report_does_not_count(site, nodes, failure):
    getattr(nodes, failure)("n1")
    await trio.sleep(GRACE + 5)
    assert "role_vacant" in site.faults(site.server)
    (other,) = {"n2", "n3"} - {site.server}
    await site.give_role(other)
    assert site.server == other
    assert site.faults(other) == ["member_unreachable"]


@pytest.mark.release
async def test_a_replicas_real_fault_is_told_and_ends(site):
    site.failing["n2"].add("b")
    await trio.sleep(4)
    (fault,) = site.node("n2").status().faults
    assert fault.message == "n2 is not eligible to lead: b could not run"
    site.failing["n2"].remove("b")
    await trio.sleep(4)
    began, ended = site.alerts()
    assert "condition_began" in began
    assert "condition_ended" in ended


@pytest.mark.release
async def test_a_failure_that_all_share_earns_no_back_off(site):
    for name in NODES:
        site.failing[name].add("b")
    await trio.sleep(3)
    for new in ("n2", "n1") * 4:
        await site.give_role(new)
        assert site.server == new
    assert site.node("n1").member_health.placement.strikes == {}
    assert not any('"failover"' in each for each in site.alerts())


@pytest.mark.release
async def test_the_replicas_do_not_wait_for_a_dead_holder(site, nodes):
    timeout = nodes.options_of("n1").heartbeat_timeout
    nodes.isolate("n1")
    await trio.sleep(1.6 * timeout)
    assert nodes.leaderships[-1].node_id != "n1"


@pytest.mark.release
async def test_a_failing_service_stays_with_the_role_but_a_lost_link_does_not(site):
    service = site.guards["n1"].services[1]
    service.broken = "exit status 1"
    service.fail()
    await trio.sleep(10)
    assert site.server == "n1"
    assert site.faults("n1") == ["service_down"]
    site.links_down["n1"].set(True)
    await trio.sleep(GRACE + 2)
    assert site.faults(site.server) == ["role_not_followed"]


@pytest.mark.release
@pytest.mark.parametrize("weight", [0, -20])
async def test_a_node_whose_check_is_not_yet_a_role_is_no_second_holder(site, nodes, weight):
    site.needs = [*NEEDS_LINK, HookConfig(name="a", can_run=("true",), can_run_weight=weight)]
    await nodes.restart("n2")
    await trio.sleep(GRACE + 2)
    assert site.faults("n1") == []


@pytest.mark.release
async def test_an_operator_cannot_move_the_services_to_a_replica(site, nodes):
    with pytest.raises(CannotServe, match="does not have the role that a follows"):
        await nodes.ask("n1", "transfer_leader", to="n2")
    with pytest.raises(CannotServe) as refused:
        await nodes.ask("n1", "drain", id="n1")
    assert "patronictl switchover" in refused.value.hint
