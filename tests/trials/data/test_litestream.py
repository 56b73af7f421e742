"""SQLite fails over with Litestream, by the text of docs/guides/litestream.md.

The recipe of 0.10.0 lost rows in four ways. Each of those scenes runs with both recipes.
"""

import time

import pytest

from tests import ROOT
from tests.lab import faults
from tests.lab.hosts import needs
from tests.trials.data.litestream import DATABASE, EXIT_STATUS, PAGE, SERVICES, Shop
from tests.trials.data.shop import shop_site
from tests.waiting import at_leisure

pytestmark = needs("micromamba")

ROUNDS = 3
"""A switchover loses nothing by luck if Litestream has just copied the last row."""


@pytest.fixture(scope="class")
def empty_shop(programs_image, timeouts, litestream):
    with shop_site(programs_image, timeouts) as site:
        yield Shop(site, litestream)


@pytest.fixture(scope="class")
def shop(empty_shop):
    empty_shop.paste_recipe()
    return empty_shop


@pytest.fixture(scope="class")
def old_shop(empty_shop):
    empty_shop.paste_old_recipe()
    return empty_shop


# Each of the four scenes returns what it has lost.


def switch_over_a_program_that_exits_with_143(shop):
    shop.begin_to_count()
    for machine in shop.site.machines:
        machine.type(f"echo 143 > {EXIT_STATUS}")
    for _ in range(ROUNDS):
        shop.switch_over()
    for machine in shop.site.machines:
        machine.type(f"echo 0 > {EXIT_STATUS}")
    return shop.customer.losses


def cut_the_leader_off_briefly(shop):
    """The cut keeps Litestream from its replica too, so that its last sync fails."""
    leader = shop.begin_to_count()

    def have_stopped():
        return all(each["state"] == "stopped" for each in leader.status()["services"])

    with shop.only_on(leader):
        leader.type("chmod 500 /var/nas/replica/ltx/0")
        shop.serving()
        with faults.partition(leader):
            at_leisure(have_stopped, "the lost lease has ended the services")
            leader.type("chmod 700 /var/nas/replica/ltx/0")
        assert shop.serving() is leader
    return shop.customer.losses


def restart_litestream_under_an_open_connection(shop):
    leader = shop.begin_to_count()
    first = leader.status()["services"][0]["name"]
    leader.type(f"nefia service restart {first}")
    shop.serving()
    shop.await_notes()
    shop.switch_over()
    return shop.lost_notes()


def migrate_in_before_start(shop):
    shop.begin_to_count()
    shop.switch_over()
    return {"django_session"} - set(shop.query("select name from sqlite_schema"))


LOSSES = [
    migrate_in_before_start,
    switch_over_a_program_that_exits_with_143,
    cut_the_leader_off_briefly,
    restart_litestream_under_an_open_connection,
]


class TestOldRecipe:
    @pytest.mark.parametrize("scene", LOSSES)
    def test_it_loses_rows(self, old_shop, scene):
        assert scene(old_shop)


class TestUpgrade:
    def test_the_recipe_is_pasted_over_the_old_one(self, old_shop):
        old_shop.switch_over()
        old_shop.begin_to_count()
        old_shop.paste_recipe()
        old_shop.switch_over()
        assert old_shop.customer.losses == []
        assert not old_shop.lost_notes()


class TestRecipe:
    @pytest.mark.parametrize("scene", LOSSES)
    def test_it_loses_nothing(self, shop, scene):
        assert not scene(shop)
        assert shop.customer.losses == []
        assert not shop.lost_notes()

    def test_a_switchover_loses_nothing_and_a_failure_only_seconds(self, shop):
        """Each node finds an outdated database when the services return to it."""
        a = shop.begin_to_count()
        b = shop.site.others(a)[0]
        shop.switch_over(to=b)
        shop.switch_over(to=a)
        with shop.only_on(a):
            with faults.kill(a):
                at_leisure(lambda: shop.site.leader() is not a, "the daemon's end is noticed")
            assert shop.serving() is a
        assert shop.customer.losses == []
        assert not shop.lost_notes()

        shop.await_standbys()
        time.sleep(3)
        early = shop.customer.highest
        time.sleep(5)
        late = shop.customer.highest
        with faults.power_loss(a):
            shop.customer.await_service(by=shop.site.serving(but=a))
        print(f"The power loss has lost {sum(shop.customer.losses)} orders.")
        assert sum(shop.customer.losses) < late - early

        shop.begin_to_count()
        shop.await_notes()
        shop.switch_over(to=a)
        assert shop.customer.losses == []
        assert not shop.lost_notes()

    def test_a_node_gives_up_its_unreplicated_rows_once_another_has_written(self, shop):
        """The first node has not rebooted, and has more rows than the replica when it returns."""
        a = shop.begin_to_count()
        a.type("nefia service stop shop && nefia service stop notes")
        a.type("nefia service stop litestream")
        shop.query("create table only_on_a as select randomblob(1e6)")
        b = shop.site.others(a)[0]
        a.type(f"nefia cluster transfer-leader --to {b}")
        for name in ("litestream", "shop", "notes"):
            b.type(f"nefia service start {name}")
        assert shop.serving() is b
        shop.await_notes()

        shop.switch_over(to=a)
        assert shop.customer.losses == []
        assert not shop.lost_notes()
        old = DATABASE.replace("/db/", "/old/")
        assert "only_on_a" in a.type(f"runuser -u shop -- sqlite3 {old} .tables")

    def test_the_line_for_migrate_works(self, shop):
        shop.begin_to_count()
        shop.query("drop table django_session; delete from django_migrations")
        page = (ROOT / PAGE).read_text().splitlines()
        [migrate] = [it.strip(" `.") for it in page if it.startswith("  `migrate: ")]
        [before_start] = [it.strip() for it in SERVICES.text.splitlines() if "manage.py" in it]
        shop.push(before_start, migrate)
        shop.switch_over()
        assert "django_session" in shop.query("select name from sqlite_schema")
        assert shop.customer.losses == []

    def test_the_shop_does_not_serve_without_its_replica(self, shop):
        leader = shop.begin_to_count()
        with shop.only_on(leader):
            leader.type("chmod 0 /var/nas/replica/ltx")
            began = time.monotonic()
            at_leisure(lambda: not leader.runs_services(), "the check ends the service")
            print(f"The shop has gone on for {time.monotonic() - began:.1f} s without its replica.")
            assert_is_down(shop)

            leader.type("nefia service stop litestream")
            at_leisure(lambda: failures_of_shop(leader), "the shop refuses to start")
            assert_is_down(shop)

            leader.type("chmod 700 /var/nas/replica/ltx && nefia service start litestream")
            assert shop.serving() is leader
        shop.switch_over()
        assert shop.customer.losses == []
        assert not shop.lost_notes()


def failures_of_shop(leader):
    return next(it["failures"] for it in leader.status()["services"] if it["name"] == "shop")


def assert_is_down(shop):
    time.sleep(2)
    answers = shop.customer.answers
    time.sleep(3)
    assert shop.customer.answers == answers
