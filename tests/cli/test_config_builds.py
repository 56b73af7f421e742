"""Which builds `config push --file` takes: all that run on another server, and no others."""

import os
import shutil
import sqlite3
from contextlib import closing

import pytest

from nefia.base.errors import InvalidConfiguration
from nefia.cli.config.build_paths import require_movable
from nefia.config.files import writing
from nefia.config.files.data import data_faults
from nefia.config.files.sets import Entry
from nefia.config.push.bundle import Bundle
from nefia.config.push.draft import _levels
from nefia.config.push.plan import PushPlan
from tests.cli.builds import Build, write
from tests.config.pushed_files import as_root, with_namespaces
from tests.config.pushed_files import open_directory as open_directory

SOURCE = "/home/ci/shop"
LISTED = "/srv/shop"
SITE = ".venv/lib/python3.15/site-packages"
EDITABLE = '{"url": "file:///home/ci/my%20project", "dir_info": {"editable": true}}'


def check(files, source=SOURCE):
    """A text that begins with `->` is a symlink."""
    entries = {
        f"{LISTED}/{name}": Entry(
            "link" if text.startswith("->") else "file",
            text.removeprefix("->").encode(),
            0o755,
            "root",
            "root",
        )
        for name, text in files.items()
    }
    require_movable(entries, [source], [LISTED])


@pytest.mark.parametrize(
    ("files", "cure"),
    [
        ({f"{SITE}/shop.pth": f"{SOURCE}/src"}, "--no-editable"),
        ({f"{SITE}/shop.pth": f"# A comment\r\n{SOURCE}\r\n"}, "--no-editable"),
        ({f"{SITE}/a.pth": f"import sys; sys.path.append('{SOURCE}')"}, "--no-editable"),
        ({f"{SITE}/shop.egg-link": f"{SOURCE}\n."}, "--no-editable"),
        (
            {
                f"{SITE}/finder.py": f"MAPPING = {{'shop': '{SOURCE}/shop'}}",
                f"{SITE}/shop.pth": "import finder; finder.install()",
            },
            "--no-editable",
        ),
        (
            {
                f"{SITE}/shop.pth": "/home/ci/my project/src",
                f"{SITE}/shop-1.dist-info/direct_url.json": EDITABLE,
            },
            "--no-editable",
        ),
        ({".venv/bin/celery": f"#!{SOURCE}/.venv/bin/python\n"}, "--relocatable"),
        ({"run": f"#! /usr/bin/env {SOURCE}/.venv/bin/python -u\n"}, "--relocatable"),
        ({"run": f"#!/bin/sh\n'''exec' '{SOURCE}/a b/python' \"$0\" \"$@\"\n"}, "--relocatable"),
        ({".venv/pyvenv.cfg": f"home = {SOURCE}/python/bin\nuv = 1\n"}, "--relocatable"),
        ({"node_modules/cart": f"->{SOURCE}/packages/cart"}, "relative"),
    ],
)
def test_a_path_to_the_source_is_refused_with_its_file_and_its_cure(files, cure):
    with pytest.raises(InvalidConfiguration) as refusal:
        check(files)
    assert f"{LISTED}/{next(iter(files))} leads to /home/ci/" in refusal.value.message
    assert cure in refusal.value.hint


@pytest.mark.parametrize(
    "files",
    [
        {f"{SITE}/shop.pth": f"../../../../src\n{LISTED}/src\n/opt/lib\n{SOURCE}-tools\n"},
        {f"{SITE}/weights.pth": f"PK\0\n{SOURCE}"},
        {f"{SITE}/shop-1.dist-info/direct_url.json": EDITABLE, f"{SITE}/shop.pth": "../src"},
        {f"{SITE}/shop-1.dist-info/direct_url.json": "[not JSON"},
        {".venv/bin/activate": f"VIRTUAL_ENV='{SOURCE}/.venv'"},
        {".venv/bin/python": "->/usr/bin/python3", "current": "->releases/1"},
        {"app.js.map": f'{{"sources": ["{SOURCE}/app.ts"]}}'},
        {"run": f"#!/bin/sh\n# Built in {SOURCE}\n", "empty.pth": "", "short": "#!"},
    ],
)
def test_a_path_that_no_program_follows_to_the_source_is_harmless(files):
    check(files)


def test_the_source_is_recognized_under_another_name(tmp_path):
    (tmp_path / "build-7").mkdir()
    (tmp_path / "latest").symlink_to("build-7")
    for source, named in (("latest", "build-7"), ("build-7", "latest")):
        with pytest.raises(InvalidConfiguration):
            check({"run": f"#!{tmp_path}/{named}/python"}, str(tmp_path / source))


def test_many_scripts_hide_no_other_cause():
    scripts = {f"bin/{number}": f"#!{SOURCE}/python" for number in range(100)}
    with pytest.raises(InvalidConfiguration, match=r"(?s)shop\.pth.*and 96 more") as refusal:
        check(scripts | {"shop.pth": SOURCE})
    assert "--relocatable" in refusal.value.hint
    assert "--no-editable" in refusal.value.hint


@pytest.fixture
def build(open_directory):
    return Build(open_directory)


def store(path, *statements):
    with closing(sqlite3.connect(path, autocommit=True)) as database:
        for statement in statements:
            database.execute(statement)


def deploy(build):
    """Install the build as a server does, and return its plan."""
    plan = PushPlan.of(build.config, Bundle.decode(build.staged().encode()))
    assert plan.data(build.config) == []
    writing.install(build.config, plan.file_sets)
    return plan


@as_root
@with_namespaces
class TestDeployed:
    @pytest.mark.slow
    def test_a_librarys_database_and_an_odd_name_are_code_until_the_database_is_written(
        self, build
    ):
        store(build.dist / "proj.db", "create table projection (name)")
        names = ["Screenshot 9.41\N{NARROW NO-BREAK SPACE}AM.png", "Icon\r", "a\u200db"]
        for name in names:
            write(build.dist / name, "")
        plan = deploy(build)
        assert {*names, "proj.db"} <= {*os.listdir(build.live)}
        assert data_faults(build.config) == []
        assert build.present().file_sets == plan.file_sets, "a later push or join copies it too"
        assert [*_levels(plan).values()] == [13, 13], "an older member would refuse both"

        store(build.live / "proj.db", "insert into projection values ('an order')")
        assert [each.path for each in data_faults(build.config)] == [f"{build.live}/proj.db"]
        assert plan.data(build.config)
        with pytest.raises(InvalidConfiguration, match="is an SQLite database"):
            build.staged()

    @pytest.mark.release
    def test_a_built_database_is_replaced_rolled_back_and_deleted_like_code(self, build):
        store(build.dist / "proj.db", "create table one (name)")
        first = deploy(build)
        store(build.dist / "proj.db", "create table two (name)")
        deploy(build)
        assert first.data(build.config) == []
        writing.install(build.config, first.file_sets)
        assert data_faults(build.config) == []
        (build.dist / "proj.db").unlink()
        deploy(build)
        assert not (build.live / "proj.db").exists()

    @pytest.mark.release
    def test_a_build_never_replaces_a_servers_database(self, build):
        store(build.live / "db.sqlite3", "create table orders (name)")
        shutil.copy(build.live / "db.sqlite3", build.dist)
        with pytest.raises(InvalidConfiguration, match="is an SQLite database"):
            build.staged()

    @pytest.mark.release
    def test_a_write_counts_while_it_is_only_in_the_log_or_keeps_the_time(self, build):
        live = build.live / "cache.db"
        store(build.dist / "cache.db", "pragma journal_mode = wal", "create table one (name)")
        deploy(build)
        installed = live.stat()
        with closing(sqlite3.connect(live, autocommit=True)) as database:
            database.execute("insert into one values ('an order')")
            assert live.stat().st_mtime == installed.st_mtime
            assert data_faults(build.config)
        os.utime(live, (installed.st_atime, installed.st_mtime))
        assert data_faults(build.config)

    @pytest.mark.release
    def test_a_database_that_is_being_written_is_no_part_of_a_build(self, build):
        with closing(sqlite3.connect(build.dist / "shop.db", autocommit=True)) as database:
            database.execute("pragma journal_mode = wal")
            database.execute("create table orders (name)")
            with pytest.raises(InvalidConfiguration, match="is an SQLite database"):
                build.staged()
