"""Which nodes count as holders of a role. `test_roles` has whole clusters."""

import pytest
import trio

from nefia.api.remarks.causes import FailedCheck
from nefia.api.remarks.node import PendingWarning
from nefia.api.remarks.roles import RoleContested, RoleNotFollowed, RoleVacant
from nefia.config.schema.services import HookConfig
from nefia.node.placement.member_health import ROLE
from nefia.services.checks.role import RoleMonitor
from tests.node.staged import StagedNode

GRACE = 5
DATABASE = HookConfig(name="db", can_run=("true",), can_run_is_role=True, role_grace=GRACE)
VACANT = RoleVacant("db", "a")


class Watched(StagedNode):
    """The node `a` watches the role, and these nodes have it."""

    def __init__(self, nursery, holders):
        super().__init__()
        self.run_everywhere("db")
        self.give_role(holders)
        self.monitor = RoleMonitor(self.health, self.clock)
        nursery.start_soon(self.monitor.watch, DATABASE)

    def give_role(self, holders):
        self.report("abc", reason="it is a replica", failing=(FailedCheck(ROLE, "db"),))
        self.report(holders, reason="", failing=())

    async def remarks_after(self, seconds=GRACE + 1):
        await trio.sleep(seconds)
        return list(self.monitor.remarks())


@pytest.mark.parametrize(
    ("holders", "faults"),
    [
        ("a", []),
        ("", [VACANT]),
        ("b", [RoleNotFollowed("db", "b", "a")]),
        ("ac", [RoleContested("db", ("a", "c"), "a")]),
    ],
)
async def test_the_leader_alone_should_have_the_role(nursery, holders, faults):
    assert await Watched(nursery, holders).remarks_after() == faults


@pytest.mark.parametrize(("holders", "faults"), [("b", [VACANT]), ("ab", [])])
async def test_a_dead_nodes_last_report_gives_it_no_role(nursery, holders, faults):
    node = Watched(nursery, holders)
    node.silence("b")
    assert await node.remarks_after() == faults


@pytest.mark.parametrize(
    "report",
    [
        {"may_lead": False},
        {"is_examined": False},
        {"services": ()},
        {"failing": (FailedCheck("can_run", "db"),)},
        {"lowered_by": "app, db"},
    ],
    ids=["witness", "starting", "without the service", "plain check", "weighted check"],
)
async def test_a_node_that_has_not_passed_the_check_is_no_second_holder(nursery, report):
    node = Watched(nursery, "ab")
    node.report("b", **report)
    assert await node.remarks_after() == []


async def test_a_follower_that_is_cut_off_from_the_holder_does_not_call_the_role_vacant(nursery):
    node = Watched(nursery, "c")
    node.silence("c")
    node.follow("b")
    node.report("a", unreached=("c",))
    assert await node.remarks_after() == []
    node.report("b", unreached=("c",))
    assert await node.remarks_after() == [RoleVacant("db", "b")]


async def test_the_grace_begins_anew_once_the_leader_has_had_the_role(nursery):
    node = Watched(nursery, "")
    assert await node.remarks_after() == [VACANT]
    node.give_role("a")
    assert await node.remarks_after(1) == []
    node.give_role("")
    assert await node.remarks_after(GRACE - 1) == [PendingWarning(VACANT.coded())]
