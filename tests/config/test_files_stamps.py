"""The periodic look at `files:` opens no file of an unchanged tree, and misses no change."""

import os
import time
from pathlib import PurePath

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nefia.config.files import reading, scans, stamps
from nefia.config.files.data import data_in_files
from nefia.config.files.databases import SQLITE_HEADER
from nefia.config.files.sets import is_within, rebased
from nefia.config.schema.services import CommandConfig


@pytest.fixture
def app(tmp_path, monkeypatch):
    monkeypatch.setattr(stamps, "KEPT_SECONDS", 10**10)
    (tmp_path / "app/lib").mkdir(parents=True)
    (tmp_path / "app/lib/a.js").write_text("old")
    (tmp_path / "app/lib/link").symlink_to("a.js")
    tmp_path.chmod(0o755)
    return tmp_path / "app"


@pytest.fixture
def readings(monkeypatch):
    made = []
    tree = reading.Reader.tree
    monkeypatch.setattr(reading.Reader, "tree", lambda *given: made.append(given) or tree(*given))
    return made


@pytest.fixture
def settled(app, monkeypatch):
    """The tree is older than a tick of the kernel's clock, which is at most 10 ms."""
    monkeypatch.setattr(scans, "SETTLED_SECONDS", 0)
    time.sleep(0.02)


def look_at(app, **keys):
    services = [CommandConfig(name="app", run=("true",), files=(str(app),), **keys)]
    return reading.digests([str(app)], services), data_in_files(services)


def test_an_unchanged_tree_is_read_once(app, settled, readings):
    first = look_at(app)
    readings.clear()
    assert look_at(app) == first
    assert readings == []


def test_a_tree_that_has_just_changed_is_read_again(app, readings, monkeypatch):
    monkeypatch.setattr(time, "clock_gettime", lambda _: (app / "lib").stat().st_ctime)
    look_at(app)
    readings.clear()
    look_at(app)
    assert len(readings) == 1


def overwrite_with_the_same_size_and_mtime(file):
    before = file.stat()
    file.write_text("new")
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize(
    "change",
    [
        overwrite_with_the_same_size_and_mtime,
        lambda file: file.chmod(0o600),
        lambda file: file.unlink(),
        lambda file: file.rename(file.with_name("b.js")),
        lambda file: file.with_name("b.js").touch(),
        lambda file: file.with_name("link").unlink(),
    ],
)
def test_each_change_shows(app, settled, change):
    before = look_at(app)
    change(app / "lib/a.js")
    assert look_at(app) != before


def test_new_data_shows(app, settled):
    assert look_at(app)[1] == []
    assert look_at(app, accept_local_data=(f"{app}/lib",))[1] != []
    (app / "lib/a.js").write_bytes(SQLITE_HEADER.ljust(512))
    assert look_at(app)[1] != []


PATHS = st.lists(st.sampled_from(["a", "ab", "a b"]), max_size=3).map(lambda it: "/" + "/".join(it))


@given(path=PATHS, top=PATHS, new_top=PATHS)
def test_the_paths_as_text_agree_with_pathlib(path, top, new_top):
    assert is_within(path, top) == PurePath(path).is_relative_to(top)
    if is_within(path, top):
        assert rebased(path, top, new_top) == str(new_top / PurePath(path).relative_to(top))
