"""The copies of a log that are set aside: when one is made, under which name, and for how long."""

import errno
import os

import pytest
from structlog.testing import capture_logs

from nefia.storage import files
from nefia.storage.wal import set_aside
from tests.storage.stored_node import raising
from tests.storage.syncs import Syncs


@pytest.fixture
def log(tmp_path):
    path = tmp_path / "raft.db"
    path.mkdir()
    (path / "00000001.log").write_bytes(b"entries")
    return path


def test_a_log_without_segments_is_not_worth_keeping(log):
    (log / "00000001.log").rename(log / "state.1")
    (log / "00000002.log").mkdir()
    assert set_aside.keep_log(log, "damaged-") is None


@pytest.mark.parametrize("refusal", [None, errno.EXDEV, errno.EOPNOTSUPP, errno.EMLINK])
def test_a_log_is_kept_once_as_links_or_else_as_a_copy(log, monkeypatch, refusal):
    if refusal:
        monkeypatch.setattr(os, "link", raising(OSError(refusal, "no")))
    kept = log.with_name("damaged-log-1")
    with capture_logs() as logs:
        assert [set_aside.keep_log(log, "damaged-") for _ in range(2)] == [kept, kept]
    assert [(each["event"], each["kept_as"]) for each in logs] == [("log_set_aside", str(kept))]
    assert (kept / "00000001.log").read_bytes() == b"entries"
    assert (kept / "00000001.log").samefile(log / "00000001.log") == (refusal is None)


@pytest.mark.parametrize("name", ["00000001.log", "00000002.log"])
def test_a_log_with_other_segments_gets_the_next_number(log, name):
    set_aside.keep_log(log, "damaged-").rename(log.with_name("damaged-log-9"))
    (log / "00000001.log").unlink()
    (log / name).write_bytes(b"ENTRIES")
    assert set_aside.keep_log(log, "damaged-") == log.with_name("damaged-log-10")


def test_replaced_entries_are_durable_and_leftovers_of_a_crash_are_dropped(log, monkeypatch):
    (log.with_name(".set-aside") / "leftover").mkdir(parents=True)
    syncs = Syncs(log.parent, monkeypatch)
    with capture_logs() as logs:
        kept = set_aside.keep_replaced(log, "00000001.log", b"replaced")
    syncs.check()
    assert [(each.name, each.read_bytes()) for each in kept.iterdir()] == [
        ("00000001.log", b"replaced")
    ]
    assert [(each["event"], each["kept_as"]) for each in logs] == [
        ("entries_set_aside", str(log.with_name("replaced-log-1")))
    ]


def test_only_a_lack_of_room_excuses_a_missing_copy(log, monkeypatch):
    monkeypatch.setattr(files, "write_new", raising(OSError(errno.EDQUOT, "Over the quota")))
    assert set_aside.keep_replaced(log, "00000001.log", b"replaced") is None
    assert os.listdir(log.parent) == ["raft.db"]
    monkeypatch.setattr(files, "write_new", raising(OSError(errno.EIO, "Broken")))
    with pytest.raises(OSError, match="Broken"):
        set_aside.keep_replaced(log, "00000001.log", b"replaced")


def test_three_logs_of_each_kind_stay_and_any_that_a_warning_names(log):
    names = {*(f"damaged-log-{n}" for n in range(7, 13)), "replaced-log-1", "damaged-log-mine"}
    for name in names:
        log.with_name(name).mkdir()
    set_aside.prune_logs(log, "damaged-", lambda path: path.name == "damaged-log-8")
    assert names - {*os.listdir(log.parent)} == {"damaged-log-7", "damaged-log-9"}
