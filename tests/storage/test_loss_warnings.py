"""A warning about lost entries says which they were, where their copy is, and what to do."""

import time
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from nefia.raft.entries import Entry, Loss
from nefia.state import codec, commands
from nefia.storage.loss_file import MAX_LINE_CHARACTERS, MAX_LINES, LossFile, describe
from tests import ROOT
from tests.storage.sample_snapshots import MEMBERS
from tests.storage.syncs import Syncs

RUNBOOK = "docs/operate/virtual-machines.md"


def entry(*batch):
    changes = [codec.encode_change(commands.Change(1, "", command)) for command in batch]
    return Entry(1, 1, codec.batch_of(changes))


@pytest.mark.parametrize(("first", "span"), [(7, "entry 7"), (6, "entries 6 to 7")])
def test_a_follower_that_lost_entries_is_to_be_replaced(first, span):
    warning = describe(Loss(first, 7, "node-2"))
    assert warning.startswith(f"node-2 has lost {span} of the log after acknowledging them")
    assert warning.endswith(f"Replace node-2 as {RUNBOOK} says")
    assert (ROOT / RUNBOOK).is_file()


@pytest.mark.parametrize(
    ("kept", "copy"),
    [(Path("/data/log-1"), "A copy is in /data/log-1 on"), (None, "No copy could be kept.")],
)
def test_a_loss_of_the_cluster_says_whether_there_is_a_copy(kept, copy):
    warning = describe(Loss(6, 7), kept=kept)
    assert warning.startswith("acknowledged changes are lost")
    assert "the committed entries 6 to 7. " in warning
    assert f". {copy}" in warning
    assert RUNBOOK in warning


def test_the_lost_changes_are_counted_by_kind_and_other_entries_are_skipped():
    lost = [Entry(1, 1, b"no batch"), Entry(2, 1), Entry(3, 1, MEMBERS), Entry(4, 1, MEMBERS)]
    lost += entry(commands.AdvanceTime(), commands.AdvanceTime()), entry(commands.AdvanceTime())
    assert "entries 1 to 6 (3 advance_time, 2 change of members). " in describe(Loss(1, 6), lost)


def test_of_many_kinds_of_changes_the_rarest_is_left_out():
    frequent = (
        commands.AdvanceTime(),
        commands.AcquireTenure(1),
        commands.ReleaseTenure(1),
        commands.Remember("wg0", "key", "value"),
        commands.DEFAULT_RETENTION,
    )
    warning = describe(Loss(1, 3), [Entry(1, 1, MEMBERS), entry(*frequent), entry(*frequent)])
    assert all(f"2 {each.action}" in warning for each in frequent)
    assert "change of members" not in warning


def test_each_loss_is_logged_and_durably_saved_once_with_its_date(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "time_ns", lambda: 1_790_000_000_123_456_789)
    syncs, losses = Syncs(tmp_path, monkeypatch), LossFile(tmp_path)
    with capture_logs() as logs:
        losses.add("first")
        losses.add("second")
    syncs.check()
    lines = [f"2026-09-21T14:13:20.123Z: {text}" for text in ("first", "second")]
    assert (tmp_path / "lost-entries.txt").read_text().splitlines() == lines
    assert [each.record for each in losses.warnings] == lines
    assert [(each["event"], each["what"]) for each in logs] == [
        ("committed_entries_lost", "first"),
        ("committed_entries_lost", "second"),
    ]


def test_saving_a_loss_leaves_no_file_open(tmp_path):
    LossFile(tmp_path).add("first")
    opened = {each.resolve() for each in Path("/proc/self/fd").iterdir()}
    assert tmp_path / "lost-entries.txt" not in opened


def test_the_file_stops_growing_at_its_limit(tmp_path):
    path, losses = tmp_path / "lost-entries.txt", LossFile(tmp_path)
    path.write_text("".join(f"loss {number}\n" for number in range(MAX_LINES - 1)))
    losses.refresh()
    losses.add("the last that is saved")
    losses.add("only logged")
    assert path.read_text().endswith(": the last that is saved\n")


def test_an_edited_file_gives_each_line_once_and_shortened(tmp_path):
    (tmp_path / "lost-entries.txt").write_text("same\n\nsame\n" + "x" * 3 * MAX_LINE_CHARACTERS)
    losses = LossFile(tmp_path)
    losses.refresh()
    same, long = (each.record for each in losses.warnings)
    assert same == "same"
    assert MAX_LINE_CHARACTERS - 3 <= len(long) <= MAX_LINE_CHARACTERS + 3


def test_whatever_has_the_files_name_is_a_warning_until_it_is_deleted(tmp_path):
    path, losses = tmp_path / "lost-entries.txt", LossFile(tmp_path)
    path.symlink_to("nowhere")
    losses.refresh()
    [warning] = losses.warnings
    assert "see committed_entries_lost in the daemon's log" in str(warning)
    assert str(path) in str(warning)
    path.unlink()
    losses.refresh()
    assert losses.warnings == ()


def test_a_warning_protects_only_the_copy_that_it_names(tmp_path):
    losses = LossFile(tmp_path)
    losses.add(describe(Loss(6, 7), kept=tmp_path / "replaced-log-12"))
    assert losses.names(tmp_path / "replaced-log-12")
    assert not losses.names(tmp_path / "replaced-log-1")
