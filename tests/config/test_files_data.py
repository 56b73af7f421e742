"""Data among a service's `files:` is found, and every installation is refused for it."""

import os
import shutil
import sqlite3
import subprocess
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from random import Random

import pytest
from attrs import evolve

from nefia.base.errors import Conflict, InvalidConfiguration
from nefia.cli.restore import _install_sets
from nefia.config import Config
from nefia.config.files.data import DataRules, data_in, data_in_files
from nefia.config.files.reading import collect, digests
from nefia.config.files.writing import install
from nefia.config.push.bundle import pack
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.provisioning.join_files import JoinedFiles
from tests.config.pushed_files import as_root, configure

pytestmark = as_root
USER = "nobody"


class Shop:
    """A program's directory on one machine."""

    def __init__(self, tmp_path: Path, user: str | None = USER) -> None:
        self.path = tmp_path / "my shop"
        self.path.mkdir()
        self.path.chmod(0o755)
        config = configure(tmp_path / "etc", files=[self.path])
        self.config: Config = evolve(config, services=(evolve(config.services[0], user=user),))

    def write(self, name: str, text: str, *, owner: str = "root") -> None:
        (self.path / name).parent.mkdir(parents=True, exist_ok=True)
        (self.path / name).write_text(text)
        shutil.chown(self.path / name, owner)

    def order(self, count: int, name: str = "db.sqlite3") -> int:
        """Add orders, and return how many there are."""
        with closing(sqlite3.connect(self.path / name)) as database, database:
            database.execute("create table if not exists orders (id)")
            database.executemany("insert into orders values (?)", [(1,)] * count)
            return database.execute("select count(*) from orders").fetchone()[0]

    def give_away(self, *names: str) -> None:
        for name in names:
            shutil.chown(self.path / name, USER)

    def roll_back(self, version) -> list[str]:
        """Install a stored version, unless there is data. Return the paths of that."""
        found = data_in(version, DataRules.of(self.config.services))
        if not found:
            install(self.config, version)
        return sorted(os.path.relpath(each.path, self.path) for each in found)

    def restore(self, backup) -> None:
        _install_sets(self.config, backup, ExitStack())

    def found(self) -> list[str]:
        return [os.path.relpath(it.path, self.path) for it in data_in_files(self.config.services)]

    def text(self, name: str) -> str:
        return (self.path / name).read_text()


@pytest.fixture
def shop(tmp_path: Path) -> Shop:
    made = Shop(tmp_path)
    made.write("app.py", "one")
    return made


def test_code_that_only_root_can_change_is_no_data(shop):
    shop.write("shop.env", "A=1", owner=USER)
    assert shop.found() == []
    assert pack(shop.config, b"salt")


def test_a_push_of_a_database_is_refused_whatever_its_name(shop):
    shop.order(1, "state")
    shop.write("state-wal", "")
    assert shop.found() == ["state"]
    with pytest.raises(InvalidConfiguration, match="state is an SQLite database"):
        pack(shop.config, b"salt")


@pytest.mark.parametrize(
    "opening",
    ["chown nobody", "chmod 1777", "chgrp nogroup media && chmod g+w", "setfacl -m u:nobody:rwx"],
)
def test_a_writable_directory_is_data_until_the_printed_command_has_run(shop, opening):
    if not shutil.which(opening.split()[0]):
        pytest.skip("needs setfacl")
    shop.write("media/a.jpg", "a")
    subprocess.run(["sh", "-c", f"{opening} media"], cwd=shop.path, check=True)
    assert shop.found() == ["media"]

    [fault] = data_in_files(shop.config.services)
    subprocess.run(["sh", "-c", fault.cure.partition(" run ")[2]], check=True)
    assert shop.found() == []


@pytest.mark.parametrize("user", [None, "root"])
def test_roots_service_may_have_any_directory(tmp_path, user):
    shop = Shop(tmp_path, user)
    shop.write("conf/a", "a")
    shop.give_away("", "conf")
    assert shop.found() == []


def test_the_user_of_another_service_counts(shop):
    [web] = shop.config.services
    migrate = evolve(web, name="migrate", user=None)
    shop.config = evolve(shop.config, services=(migrate, evolve(web, files=())))
    shop.give_away("")
    assert shop.found() == ["."]


@pytest.mark.parametrize(
    ("files", "accepted", "found"),
    [
        ("", "data", ["data"]),
        ("", "not yet made", ["not yet made"]),
        ("", "", ["."]),
        ("data/acme.json", "data", ["data/acme.json"]),
        ("app.py", "data", []),
        (None, "", []),
    ],
)
def test_a_projects_accepted_path_is_data(shop, files, accepted, found):
    shop.write("compose.yaml", "services: {}")
    shop.write("data/acme.json", "{}")
    project = ComposeConfig(
        name="site",
        file=str(shop.path / "compose.yaml"),
        files=() if files is None else (str(shop.path / files),),
        accept_local_data=("volume", str(shop.path / accepted)),
    )
    shop.config = evolve(shop.config, services=(project,))
    assert shop.found() == found


@pytest.mark.parametrize("is_in_version", [True, False])
def test_a_rollback_is_refused_for_data_on_either_side(shop, tmp_path, is_in_version):
    clean = collect(shop.config)
    shop.write("media/a.jpg", "a")
    shop.order(2)
    shop.give_away("media")
    version = collect(shop.config) if is_in_version else clean
    shop.write("app.py", "two")
    assert shop.roll_back(version) == ["db.sqlite3", "media"]

    for name in ("db.sqlite3", "media"):
        (shop.path / name).rename(tmp_path / name)
    assert shop.roll_back(version) == (["db.sqlite3", "media"] if is_in_version else [])
    assert shop.text("app.py") == ("two" if is_in_version else "one")


def test_a_directory_of_data_is_not_searched(shop):
    shop.write("media/a.jpg", "a")
    shop.order(1, "media/index")
    shop.give_away("media")
    assert shop.found() == ["media"]


def test_a_restore_writes_a_database_only_where_there_is_none(shop):
    shop.order(2)
    backup = collect(shop.config)
    shop.order(3)
    with pytest.raises(Conflict, match=r"db\.sqlite3 is an SQLite database"):
        shop.restore(backup)
    assert shop.order(0) == 5

    shutil.rmtree(shop.path)
    for _ in range(2):  # A restore that was killed is repeated.
        shop.restore(backup)
    assert shop.order(0) == 2


@pytest.mark.parametrize("is_at_inviter", [True, False])
def test_a_join_is_refused_for_data_on_either_machine(shop, is_at_inviter):
    clean = collect(shop.config)
    shop.order(1)
    sets = collect(shop.config) if is_at_inviter else clean
    if is_at_inviter:
        (shop.path / "db.sqlite3").unlink()
    with pytest.raises(InvalidConfiguration, match="is an SQLite database"):
        JoinedFiles(None, sets, {}, {}, [], {}).check(shop.config)


def test_data_is_no_drift_and_restarts_nothing(shop):
    services = shop.config.services
    before = digests(services[0].files, services)
    shop.order(1)
    shop.write("media/a.jpg", "a")
    shop.give_away("media")
    assert digests(services[0].files, services) == before
    shop.write("app.py", "two")
    assert digests(services[0].files, services) != before


def grow(shop: Shop, random: Random, directory: Path, depth: int = 0) -> dict[Path, bytes]:
    """Fill a directory at random, with names that collide. Return the contents of the data."""
    data = {}
    for name in random.sample("abc", random.randint(1, 3)):
        path = directory / name
        kind = random.choice(["code", "link", "database", "uploads", "package", "package"])
        if kind == "link":
            path.symlink_to("elsewhere")
        elif kind == "database":
            shop.order(random.randint(1, 9), str(path))
            shutil.chown(path, random.choice(["root", USER]))
            data[path] = path.read_bytes()
        elif kind == "uploads":
            upload = path / random.choice("abc")
            shop.write(str(upload), str(random.random()))
            shutil.chown(path, USER)
            data[upload] = upload.read_bytes()
        elif kind == "package" and depth < 2:
            path.mkdir()
            data |= grow(shop, random, path, depth + 1)
        else:
            path.write_text(str(random.random()))
    return data


@pytest.mark.landing(first=20)
@pytest.mark.parametrize("seed", range(60))
def test_no_version_touches_the_data_of_any_tree(shop, seed):
    random = Random(seed)
    grow(shop, random, shop.path)
    version = collect(shop.config)
    shutil.rmtree(shop.path)
    shop.write("app.py", "two")
    data = grow(shop, random, shop.path)

    is_refused = bool(shop.roll_back(version))
    assert {path: path.read_bytes() for path in data} == data
    assert shop.text("app.py") == ("two" if is_refused else "one")
    with suppress(Conflict):
        shop.restore(version)
    assert {path: path.read_bytes() for path in data} == data


def test_a_directory_that_a_units_user_owns_is_data_only_if_declared(tmp_path, monkeypatch):
    """Debian gives /etc/kea to the user of Kea's unit."""
    systemctl = tmp_path / "bin/systemctl"
    systemctl.parent.mkdir()
    systemctl.write_text(f"#!/bin/sh\necho User={USER}; echo Group=\n")
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", str(systemctl.parent), prepend=":")
    monkeypatch.setattr("nefia.config.units.BOOTED", tmp_path)
    shop = Shop(tmp_path, user=None)
    shop.write("media/photo.jpg", "an upload", owner=USER)
    shutil.chown(shop.path / "media", USER)
    unit = SystemdConfig(name="shop", unit="uploads.service", files=(str(shop.path),))

    assert data_in_files([unit]) == []
    [fault] = data_in_files([evolve(unit, accept_local_data=(str(shop.path / "media"),))])

    assert fault.path == str(shop.path / "media")
