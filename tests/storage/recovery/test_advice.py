"""A recovery that cannot go on names the node or file in its way, and the next step."""

import json

import pytest
from attrs import evolve

from nefia.base.errors import (
    DataDamaged,
    InvalidArgument,
    NotFound,
    NotInitialized,
    NotMember,
    OtherCluster,
    RecoveryRefused,
)
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState
from nefia.storage.file_store import open_store
from nefia.storage.interface import Identity
from nefia.storage.recovery import execute
from nefia.storage.recovery.plan import Ticket, from_json, to_json
from nefia.storage.recovery.rollback import KeptLog, read_kept, roll_back
from tests.storage.recovery.plans import config_of, plan_of, summary
from tests.storage.refusals import fails_with
from tests.storage.sample_snapshots import MEMBERS

pytestmark = [pytest.mark.usefixtures("small_files"), pytest.mark.slow]

A, B = summary("a"), summary("b")

REFUSED_PLANS = {
    "a newer log": (
        ([summary("b", 30, 8)], "cde"),
        RecoveryRefused,
        "b has the newest log: it ends with entry 30 of term 8, and the log of a ends with entry "
        "40 of term 7",
        "Run this command on b, with the summary of a",
    ),
    "another lineage": (
        ([evolve(B, lineage="l1")], "cde"),
        OtherCluster,
        "b belongs to cluster cafe, lineage l1, and a to cafe, lineage original",
        "emptied and added again",
    ),
    "another cluster": (
        ([evolve(B, cluster_id="beef")], "cde"),
        OtherCluster,
        "b belongs to cluster beef, lineage original, and a to cafe",
        "emptied and added again",
    ),
    "a log that can be repaired": (
        ([evolve(summary("b", 0, 0), needs_index=40)], "cde"),
        RecoveryRefused,
        "b has no valid snapshot, but a can supply one",
        "wait for log_healed in the log of b",
    ),
    "strangers": (([summary("y"), summary("x")], "bcde"), NotMember, "x is not", "Leave it out"),
    "unknown voters": (
        ([], "yx"),
        InvalidArgument,
        "--lost x: there is no such voter; the voters are a, b, c, d, e",
        "",
    ),
    "a majority": (
        ([summary("c"), B], "de"),
        RecoveryRefused,
        "a, b, c are a majority of the 5 voters",
        "Start their daemons",
    ),
    "forgotten voters": (
        ([], "de"),
        RecoveryRefused,
        "the voter b is",
        "add --lost b. If its disk",
    ),
}


@pytest.mark.parametrize("case", REFUSED_PLANS)
def test_a_refused_plan_says_what_to_do(case):
    (others, lost), kind, message, hint = REFUSED_PLANS[case]
    with fails_with(kind, message, hint=hint):
        plan_of(A, *others, lost=lost)


def test_without_any_data_a_backup_is_the_way_out():
    with fails_with(DataDamaged, "a has no usable data: all is gone", hint="snapshot restore"):
        plan_of(evolve(summary("a", 0, 0), missing="all is gone"), lost="bcde")


def test_a_survivor_with_a_newer_log_is_told_to_win_instead():
    own, winner = "entry 2 of term 8, and", "winner's log ends with entry 40 of term 7"
    with fails_with(RecoveryRefused, "the log of b", own, winner, hint="Recover the cluster here"):
        Ticket("l1", 7, 40).check(summary("b", 2, 8))


def test_a_mistyped_ticket_is_quoted():
    with fails_with(InvalidArgument, '"l1:7" is not what nefia cluster recover has printed'):
        Ticket.parse("l1:7")


def test_a_summary_of_a_newer_format_is_made_again():
    newer = json.dumps(json.loads(to_json(A)) | {"format": 3})
    with fails_with(InvalidArgument, "a.json", "format 3", "up to 2", hint="recover --export"):
        from_json(newer, "a.json")


@pytest.mark.parametrize(("content", "cause"), [(None, "No such file"), (b"\xff", "can't decode")])
async def test_a_summary_that_cannot_be_read_is_named_with_the_cause(tmp_path, content, cause):
    path = tmp_path / "b.json"
    if content:
        path.write_bytes(content)
    request = execute.RecoveryRequest(summaries=[path])
    with fails_with(InvalidArgument, f"{path} cannot be read: ", cause):
        await execute.recover(config_of(tmp_path, "a"), request, plan_only=True)


async def test_a_file_that_is_no_summary_and_a_directory_without_a_log_are_named(tmp_path):
    config, path = config_of(tmp_path, "a"), tmp_path / "b.json"
    path.write_text("[]")
    with fails_with(InvalidArgument, f"{path} is not a recovery summary"):
        await execute.recover(config, execute.RecoveryRequest(summaries=[path]), plan_only=True)
    with fails_with(NotInitialized, f"there is no raft.db in {tmp_path}"):
        await execute.recover(config, execute.RecoveryRequest(data_dirs=[tmp_path]), plan_only=True)


@pytest.mark.parametrize("cluster_id", ["", "cafe"])
async def test_a_node_that_never_got_an_entry_has_nothing_to_recover(tmp_path, cluster_id):
    store = await open_store(tmp_path / "a", "a")
    await store.join(cluster_id)
    await store.close()
    with fails_with(NotInitialized, "a belongs to no cluster"):
        await execute.export(config_of(tmp_path, "a"))


@pytest.mark.parametrize(
    ("names", "hint"),
    [
        (["damaged-log-x"], "There is no such log."),
        (["replaced-log-9", "replaced-log-10"], "Choose one of replaced-log-10, replaced-log-9."),
    ],
)
def test_an_unknown_log_lists_those_that_were_set_aside(tmp_path, names, hint):
    for name in names:
        (tmp_path / name).mkdir()
    with fails_with(NotFound, f"old is not a log that was set aside in {tmp_path}", hint=hint):
        read_kept(tmp_path, "old", Identity("a", "instance", "cafe"))


async def test_a_set_aside_log_must_add_entries_and_connect_to_the_current_log(tmp_path):
    store, shared = await open_store(tmp_path, "a"), (Entry(1, 1, MEMBERS),)
    await store.write(Write(0, HardState(1), shared))
    before = await store.load(1000)
    with fails_with(RecoveryRefused, "old has no readable entries", hint="without --from-log"):
        await roll_back(store, KeptLog("old", shared, None))
    with fails_with(RecoveryRefused, "old starts at entry 5", hint="Nothing was changed"):
        await roll_back(store, KeptLog("old", (Entry(5, 1), Entry(6, 1)), None))
    assert await store.load(1000) == before
    await store.close()
