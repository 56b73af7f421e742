"""A push deploys a program in order and never touches its data, on nodes with their own files."""

import json
import shutil
import sqlite3
from contextlib import closing

import pytest

from nefia.base.feature_levels import SAFE_DEFAULTS_LEVEL
from tests.config.pushed_files import as_root, with_namespaces
from tests.end_to_end.own_disks import machines, script, shop_of
from tests.waiting import at_leisure

pytestmark = [pytest.mark.end_to_end, as_root, with_namespaces]

LAST_WITHOUT_THE_RULE = "d02d434"


def orders(machine, more=0, name="shop/db.sqlite3"):
    with closing(sqlite3.connect(machine.disk / name)) as database, database:
        database.execute("create table if not exists orders (id)")
        database.executemany("insert into orders values (?)", [(1,)] * more)
        return database.execute("select count(*) from orders").fetchone()[0]


def level_of(machine):
    return (machine.ask("status") or {}).get("feature_level", 0)


def status(machine):
    return json.dumps(machine.ask("status"))


def test_a_push_restarts_the_whole_program_in_order(workdir):
    log = workdir / "log"

    def say(words):
        return f'echo "{words} $VERSION" >> {log}'

    def serving(name):
        return f"trap '{say(f'stop {name}')}; exit' TERM; {say(f'start {name}')}; sleep 1000 & wait"

    with machines(workdir, 2) as (_, (first, second)):
        first.write("shop/version", "VERSION=1\n")
        shop = f"{first.seen}/shop"
        migrate = script(first, "migrate", f"{say('migrating')}; sleep 1; {say('migrated')}")
        web = script(first, "web", serving("web"))
        worker = ["/bin/sh", "-c", f". ./version; {serving('worker')}"]
        first.found(
            [
                {"name": "migrate", "kind": "hook", "on_promote": migrate, "files": [shop]},
                {"name": "web", "kind": "command", "run": web, "files": [shop], "ready": ["true"]},
                {"name": "worker", "kind": "command", "run": worker, "directory": shop},
            ]
        )
        second.join(first)
        at_leisure(lambda: "start worker 1" in log.read_text(), "the first version runs")
        log.write_text("")

        second.write("shop/version", "VERSION=2\n")
        second.ok("config", "push", "--yes")
        *in_order, one, other = log.read_text().splitlines()
        assert in_order == ["stop worker 1", "stop web 1", "migrating 2", "migrated 2"]
        assert {one, other} == {"start web 2", "start worker 2"}


def test_data_among_the_files_stops_a_push_and_a_join_from_any_node(workdir):
    with machines(workdir, 3) as (_, (leader, standby, new)):
        leader.found([shop_of(leader)])
        standby.join(leader)
        leader.ok("config", "push", "--yes")
        orders(leader, 5)

        at_leisure(lambda: "data_in_files" in status(leader), "status has the fault")
        assert "differs from leader" not in status(leader)
        assert "is an SQLite database" in leader.refused("config", "check")
        for sender in (leader, standby):
            said = sender.refused("config", "push", "--yes", "--force")
            assert "db.sqlite3 is an SQLite database" in said
        with pytest.raises(AssertionError, match="is an SQLite database"):
            new.join(leader)
        assert orders(leader) == 5

        (leader.disk / "shop/db.sqlite3").rename(leader.disk / "db.sqlite3")
        standby.ok("config", "push", "--yes")
        new.join(leader)


@pytest.mark.parametrize("owned", [(), ("", "media", "db.sqlite3"), ("**",)])
def test_a_rollback_to_a_version_with_data_is_refused(workdir, owned):
    """`owned` is what belongs to the service's user. Without any, the service is root's."""
    workdir.chmod(0o755)
    with machines(workdir, 2) as (_, (leader, standby)):
        leader.release = standby.release = LAST_WITHOUT_THE_RULE
        service = shop_of(leader, **({"user": "nobody"} if owned else {}))
        # A command of that release lacks a key that it now needs, so no rollback could reach it.
        del service["run"]
        service |= {"kind": "hook", "on_promote": script(leader, "web", 'echo "serving $VERSION"')}
        leader.write("shop/media/a.jpg", "a")
        orders(leader, 2)
        shop = leader.disk / "shop"
        for path in [shop, *shop.rglob("*")] if "**" in owned else map(shop.joinpath, owned):
            shutil.chown(path, "nobody")
        leader.found([service])
        standby.join(leader)
        leader.ok("config", "push", "--yes")
        leader.write("shop/version", "VERSION=2\n")
        leader.ok("config", "push", "--yes")
        orders(leader, 3)
        leader.write("shop/media/b.jpg", "b")

        for each in (standby, leader):
            each.stop()
        for each in (standby, leader):
            each.release = None
            each.start()
        for each in (leader, standby):
            at_leisure(lambda it=each: level_of(it) >= SAFE_DEFAULTS_LEVEL, "all are upgraded")

        said = standby.refused("config", "rollback", "--yes", "--force")
        if owned:  # The directory stands for all that is below it.
            assert f"{leader.seen}/shop can be written by the user nobody" in said
        else:
            assert f"{leader.seen}/shop/db.sqlite3 is an SQLite database" in said
        assert "version: changed" in standby.ok("config", "diff", "1", "2")
        assert orders(leader) == 5
        assert leader.tree("shop/media") == {"a.jpg": "a", "b.jpg": "b"}


def test_a_node_with_data_keeps_its_files_and_catches_up_once_that_is_moved(workdir):
    with machines(workdir, 3) as (_, (leader, standby, late)):
        leader.found([shop_of(leader)])
        standby.join(leader)
        late.join(leader)
        late.stop()
        orders(late, 5)
        leader.write("shop/version", "VERSION=2\n")
        leader.ok("config", "push", "--yes")

        late.start()
        at_leisure(lambda: "lacks version 1" in status(late), "it is behind")
        at_leisure(lambda: "is an SQLite database" in status(late), "it says why")
        assert orders(late) == 5
        assert (late.disk / "shop/version").read_text() == "VERSION=1\n"

        (late.disk / "shop/db.sqlite3").rename(late.disk / "db.sqlite3")
        at_leisure(lambda: late.tree("shop")["version"] == "VERSION=2\n", "it has caught up")
