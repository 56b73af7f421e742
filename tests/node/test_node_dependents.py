"""When a service restarts, so do the later ones that declare one of its directories."""

import math
from contextlib import suppress
from random import Random

import pytest
import trio
from attrs import evolve

from nefia.base.errors import ServiceFailed
from nefia.config.schema.services import CommandConfig
from tests.node.job_site import JOB_SECONDS, WORKER, Site
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow


def command(name, *directories, **keys):
    keys = {"run": ("true",), "on_failure": "retry", **keys}
    return CommandConfig(name=name, accept_local_data=directories, **keys)


DATABASE = command("db", "/var/lib/a")
SHOP = command("shop", "/var/lib/a/uploads")


def lives(site, name):
    return [life for life in site.services.lives.lives if life.service == name]


def stub(site, name):
    stubs = site.services.guards["n1"].services
    return next(each for each in reversed(stubs) if each.config.name == name)


async def crash(site):
    stub(site, "db").fail()


async def restart(site):
    await site.nodes.ask("n1", "service_restart", name="db")


async def change_settings(site):
    await site.services.reload("n1", evolve(DATABASE, run=("newer",)), SHOP)


async def change_files(site):
    stub(site, "db").has_other_files = True
    await site.services.reload("n1", DATABASE, SHOP)


@pytest.mark.parametrize("cause", [crash, restart, change_settings, change_files])
async def test_a_dependent_stops_before_its_provider_and_starts_after_it(nodes, nursery, cause):
    site = await Site(nodes, nursery, DATABASE, SHOP).form()
    stub(site, "shop").stop_seconds = 2
    await cause(site)
    await trio.sleep(4)

    old_db, new_db = lives(site, "db")
    old_shop, new_shop = lives(site, "shop")
    assert old_shop.end <= new_db.begin <= new_shop.begin
    assert old_shop.end <= old_db.end or cause is crash
    assert site.running_on() == {"db": "n1", "shop": "n1"}


@pytest.mark.parametrize(
    "services",
    [
        pytest.param((SHOP, DATABASE), id="earlier"),
        pytest.param((DATABASE, command("shop", "/var/lib/ab")), id="another directory"),
        pytest.param((DATABASE, command("shop", files=("/var/lib/a",))), id="only files"),
        pytest.param((DATABASE, evolve(SHOP, requires=())), id="not required"),
        pytest.param((DATABASE, command("shop", requires=("db",))), id="only required"),
        pytest.param((evolve(DATABASE, finishes_jobs=True), SHOP), id="after a worker"),
    ],
)
async def test_any_other_service_runs_on(nodes, nursery, services):
    site = await Site(nodes, nursery, *services).form()
    await crash(site)
    await trio.sleep(2)
    assert len(lives(site, "db")) == 2
    assert [life.end for life in lives(site, "shop")] == [math.inf]


@pytest.mark.release
async def test_a_dependent_waits_for_a_broken_provider_until_that_is_stopped(nodes, nursery):
    site = await Site(nodes, nursery, DATABASE, evolve(SHOP, requires=("db",))).form()
    site.break_for_good("db")
    await trio.sleep(3)
    assert site.running_on() == {}
    assert "db" in nodes.up["n1"].node.services.view("shop").error

    await nodes.ask("n1", "service_stop", name="db")
    await nodes.until(lambda: site.running_on() == {"shop": "n1"})


@pytest.mark.release
async def test_the_operator_waits_for_the_stops_of_all_dependents(nodes, nursery):
    db = evolve(DATABASE, start_timeout=0.5, stop_timeout=0.5)
    shop = command("shop", "/var/lib/a", "/var/lib/b", stop_timeout=0.5)
    site = await Site(nodes, nursery, db, shop, command("report", "/var/lib/b")).form()
    stub(site, "report").stop_seconds = 3
    answer = await nodes.ask("n1", "service_stop", name="db")
    assert answer["service"]["state"] == "stopped"


@pytest.mark.release
async def test_a_worker_restarts_after_its_job_and_delays_nobody(nodes, nursery):
    worker = evolve(WORKER, accept_local_data=("/var/lib/a",))
    site = await Site(nodes, nursery, DATABASE, SHOP, worker).form()
    await crash(site)
    await trio.sleep(2)
    assert len(lives(site, "shop")) == 2
    assert stub(site, "job").finishes_a_job

    await trio.sleep(JOB_SECONDS)
    assert len(lives(site, "job")) == 2
    assert not stub(site, "job").was_cut_short


@pytest.mark.parametrize("seed", mostly_for_release(range(30), landing=3))
async def test_no_service_starts_under_a_dependent_and_all_come_back(nodes, nursery, seed):
    random = Random(seed)
    directories = ["/var/lib/a", "/var/lib/b", "/var/lib/c"]
    configs = {
        name: command(name, *random.sample(directories, random.randint(0, 2))) for name in "abcde"
    }
    site = await Site(nodes, nursery, *configs.values()).form()

    for _ in range(12):
        name = random.choice([*configs])
        stub(site, name).stop_seconds = random.choice([0.01, 0.4])
        match random.choice(["crash", "restart", "stop", "settings", "files"]):
            case "crash":
                stub(site, name).fail()
            case "restart":
                with suppress(ServiceFailed):
                    await nodes.ask("n1", "service_restart", name=name)
            case "stop":
                await nodes.ask("n1", "service_stop", name=name)
                await nodes.ask("n1", "service_start", name=name)
            case "settings":
                configs[name] = evolve(configs[name], run=(str(random.random()),))
                await site.services.reload("n1", *configs.values())
            case "files":
                stub(site, name).has_other_files = True
                await site.services.reload("n1", *configs.values())
        await trio.sleep(random.choice([0, 0.015, 0.3, 1]))
    await nodes.until(lambda: site.running_on().keys() == configs.keys())

    for name, config in configs.items():
        for later in (it for it in configs.values() if it.name > name):
            if set(config.accept_local_data) & set(later.accept_local_data):
                for start in (life.begin for life in lives(site, name)):
                    assert not [it for it in lives(site, later.name) if it.begin < start < it.end]
