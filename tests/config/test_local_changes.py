"""Which changes on a server a push would undo. tests/end_to_end has the same on real daemons."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from nefia.config.files.sets import Entry
from nefia.config.push import local_changes
from nefia.config.service_files import File

APP = "/srv/app"
MAIN = "/srv/app/main.py"
UPLOAD = "/srv/app/uploads/a.jpg"
SCRIPT = "/etc/nefia/job.sh"


def plan(files=None, *, single=None, services=(), lists_app=True):
    entries = {path: Entry("file", it, 0o644, "root", "root") for path, it in (files or {}).items()}
    entries[APP] = Entry("directory", b"", 0o755, "root", "root")
    own = SimpleNamespace(paths=(APP,), entries=entries)
    return SimpleNamespace(
        file_sets=[own] if lists_app else [],
        files={Path(path): File(content, 0o644) for path, content in (single or {}).items()},
        services=lambda: services,
    )


@pytest.mark.parametrize(
    ("pushed", "coming", "is_lost"),
    [
        (plan(), plan(), True),
        (None, plan(), True),
        (plan({UPLOAD: b"older"}), plan(), True),
        (plan({UPLOAD: b"picture"}), plan(), False),
        (plan(), plan({UPLOAD: b"other"}), False),
        (plan(), plan(lists_app=False), False),
    ],
)
def test_a_push_deletes_only_what_a_push_has_brought(pushed, coming, is_lost):
    present = plan({UPLOAD: b"picture"})
    found = local_changes.deleted(pushed, pushed or plan(), present, coming, is_leader=False)
    assert [*found] == [UPLOAD] * is_lost


@pytest.mark.parametrize("is_leader", [True, False])
def test_a_newly_listed_directory_counts_only_on_the_leader(is_leader):
    base = plan(lists_app=False)
    found = local_changes.deleted(base, base, plan({UPLOAD: b"a"}), plan(), is_leader=is_leader)
    assert [*found] == [UPLOAD] * is_leader


@pytest.mark.parametrize(
    ("here", "coming", "is_lost"),
    [
        (b"hotfix", {MAIN: b"second"}, True),
        (b"hotfix", {MAIN: b"first"}, True),
        (b"hotfix", {MAIN: b"hotfix"}, False),
        (b"first", {MAIN: b"second"}, False),
        (b"hotfix", {}, False),  # `deleted` names that.
    ],
)
def test_an_edit_in_a_directory_counts_on_each_server(here, coming, is_lost):
    plans = plan({MAIN: b"first"}), plan({MAIN: here}), plan(coming)
    assert [*local_changes.overwritten(*plans, is_leader=False)] == [MAIN] * is_lost


@pytest.mark.parametrize("is_leader", [True, False])
def test_single_files_and_services_count_only_on_the_leader(is_leader):
    web = {"name": "web", "run": ["serve"]}
    base = plan(single={SCRIPT: b"first"}, services=[web])
    present = plan(single={SCRIPT: b"hotfix", "/new.sh": b"a"}, services=[web, {"name": "mail"}, 5])
    coming = plan(single={SCRIPT: b"second", "/new.sh": b"b"}, services=[web | {"user": "www"}])
    found = local_changes.overwritten(base, present, coming, is_leader=is_leader)
    assert [*found] == [SCRIPT, "the service mail"] * is_leader


def test_a_path_that_leaves_the_files_of_a_remaining_service_stays_behind(tmp_path):
    running = [
        SimpleNamespace(name="web", files=[str(tmp_path), str(tmp_path / "missing")]),
        SimpleNamespace(name="removed", files=["/usr"]),
    ]
    coming = plan(services=[{"name": "web"}])
    assert [*local_changes.left_behind(running, coming)] == [str(tmp_path)]
    coming.file_sets[0].paths = (str(tmp_path.parent),)
    assert [*local_changes.left_behind(running, coming)] == []
