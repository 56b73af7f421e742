"""The record of backups, and the notice when they stop."""

import pytest
import trio

from nefia.api.remarks.backups import BackupOverdue
from nefia.base.errors import InvalidArgument, NotFound
from nefia.node.monitors.backups import MADE, MAX_RECORDED, Backups
from nefia.state.commands import Remember
from tests.alerts.simulated import Phone
from tests.node.cluster import Cluster

DAY_MS = 24 * 3600_000


def digest(number: int) -> str:
    return f"{number:064x}"


async def back_up(nodes: Cluster, node: str, number: int, *lacks: str) -> None:
    await nodes.ask(node, "backup_made", sha256=digest(number), lacks=lacks, forward=True)


def overdue(nodes: Cluster) -> list[BackupOverdue]:
    return [*nodes.up[nodes.leader].node.status().find(BackupOverdue)]


async def test_only_a_complete_backup_counts(nodes: Cluster) -> None:
    await nodes.form("n1")
    assert (await nodes.ask("n1", "backup_max_age", max_age="5s"))["changed"]
    assert not overdue(nodes)
    await trio.sleep(6)
    assert not (await nodes.ask("n1", "backup_max_age", max_age="5s"))["changed"]
    assert overdue(nodes)
    assert not nodes.up["n1"].node.status().warnings

    await back_up(nodes, "n1", 1, "ca_key", "copy")
    await nodes.ask("n1", "backup_copied", sha256=digest(1))
    assert overdue(nodes)[0].newer_lacks == ("ca_key",)
    await back_up(nodes, "n1", 2, "copy")
    with pytest.raises(NotFound):
        await nodes.ask("n1", "backup_copied", sha256=digest(3))
    assert overdue(nodes)
    await nodes.ask("n1", "backup_copied", sha256=digest(2))
    assert not overdue(nodes)

    await trio.sleep(6)
    await nodes.ask("n1", "backup_copied", sha256=digest(2))
    assert overdue(nodes), "a repeated confirmation makes no backup younger"
    with pytest.raises(InvalidArgument):
        await nodes.ask("n1", "backup_max_age", max_age="9000h")
    await nodes.ask("n1", "backup_max_age", max_age="0s")
    assert not overdue(nodes)


async def test_the_record_is_bounded_and_keeps_the_last_complete_backup(nodes: Cluster) -> None:
    await nodes.form("n1")
    await nodes.up["n1"].node.replica.change(Remember(MADE, "unreadable", "{"))
    await back_up(nodes, "n1", 0)
    for number in range(1, MAX_RECORDED + 5):
        await back_up(nodes, "n1", number, "copy")
    kept = [each["sha256"] for each in (await nodes.ask("n1", "backups"))["backups"]]
    assert kept == [digest(number) for number in (0, *range(5, MAX_RECORDED + 5))]


async def test_the_time_in_which_the_cluster_was_off_counts(nodes: Cluster) -> None:
    await nodes.form("n1")
    utc_ms = DAY_MS
    backups = Backups(nodes.up["n1"].node.replica, nodes.up["n1"].clock, lambda: utc_ms)
    await backups.set_max_age(DAY_MS)
    await backups.add("n1", digest(1), ())
    utc_ms += 2 * DAY_MS
    [notice] = backups.notices()
    assert notice.last_at == "1970-01-02T00:00:00Z"


@pytest.mark.release
async def test_a_later_leader_tells_that_the_backups_have_stopped(nodes: Cluster) -> None:
    phone = Phone(nodes)
    await nodes.form("n1", "n2", "n3")
    await nodes.ask("n1", "backup_max_age", max_age="1m")
    await back_up(nodes, "n3", 1)
    await nodes.ask("n1", "transfer_leader", to="n2")
    assert 60 < await phone.first_message() < 90
    assert (await nodes.ask("n2", "status"))["last_backup"]["node_id"] == "n3"
    await back_up(nodes, "n3", 2)
    await trio.sleep(40)
    began, ended = phone.messages()
    assert "[backup_overdue]" in began.body
    assert "all clear" in ended.title
