"""After its first failed start, a service holds up only those that need it."""

from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random

import pytest
import trio
from attrs import evolve

from nefia.api.faults import faults_of
from nefia.base.errors import ServiceFailed
from nefia.config.schema.compose import ComposeConfig
from nefia.config.schema.services import CommandConfig, HookConfig, WireguardConfig
from nefia.config.schema.systemd import SystemdConfig
from nefia.services import supervisor
from tests.node.job_site import APP, IP, WORKER, Site
from tests.node.job_stubs import GuardWithWorkers
from tests.node.moving import leaders
from tests.node.service_stubs import ServiceCluster, StubService
from tests.tiers import mostly_for_release

pytestmark = pytest.mark.slow


def command(name, **keys):
    return CommandConfig(name=name, run=("true",), **keys)


class GuardOfBroken(GuardWithWorkers):
    """The services in `broken` cannot start. A unit is a oneshot if its name says so."""

    def __init__(self, broken, *arguments):
        self.broken = broken
        super().__init__(*arguments)

    def service(self, config):
        made = super().service(config)
        made.broken = "it cannot" if config.name in self.broken else ""
        if config.units:
            made.runs_once = lambda: config.unit.startswith("oneshot")
        return made


class Lone:
    """A single node, from which no failure can move the services."""

    def __init__(self, nodes, nursery, *configs, broken=()):
        self.nodes = nodes
        self.broken = set(broken)
        new_guard = partial(GuardOfBroken, self.broken, configs)
        self.services = ServiceCluster(nodes, nursery, names=(), new_guard=new_guard)

    async def form(self):
        await self.nodes.form("n1")
        self.guard = self.services.guards["n1"]
        self.manager = self.nodes.up["n1"].node.services
        await trio.sleep(1)
        return self

    def running(self):
        return [life.service for life in self.services.lives.running()]

    def stub(self, name):
        return next(each for each in reversed(self.guard.services) if each.config.name == name)

    def break_(self, name):
        self.broken.add(name)
        self.stub(name).broken = "it cannot"
        self.stub(name).fail()

    def repair(self, name):
        self.broken.discard(name)
        self.stub(name).broken = ""

    async def begin_another_tenure(self):
        self.guard.vanish()
        await trio.sleep(0.1)
        self.guard.return_()


def project(name, **keys):
    return ComposeConfig(name=name, file=f"/srv/{name}/compose.yaml", **keys)


BROKER = command("first")
DHCP = command("second")
SHOP = command("first", files=("/srv/shop",))
NEEDS = {
    "hook": (HookConfig(name="first"), DHCP),
    "address": (evolve(IP, name="first"), DHCP),
    "tunnel": (WireguardConfig(name="first", config=Path("wg0.conf")), DHCP),
    "oneshot": (SystemdConfig(name="first", unit="oneshot.service"), DHCP),
    "before_start": (command("first", before_start=("true",)), DHCP),
    "named": (BROKER, evolve(DHCP, requires=("first",))),
    "its code": (SHOP, evolve(DHCP, directory="/srv/shop/src")),
    "a file below": (SHOP, evolve(DHCP, files=("/srv/shop/settings.py",))),
    "env_file": (command("first", env_file="/etc/a.env"), evolve(DHCP, env_file="/etc/a.env")),
    "data above": (command("first", data=("/var/lib/a/b",)), evolve(DHCP, data=("/var/lib/a",))),
    "bind mount": (project("first", data=("/srv/a",)), evolve(DHCP, shared_data=("/srv/a",))),
}
NEEDS_NOT = {
    "command": (BROKER, DHCP),
    "unit": (SystemdConfig(name="first", unit="mosquitto.service"), DHCP),
    "empty requires": (HookConfig(name="first"), evolve(DHCP, requires=())),
    "other files": (SHOP, evolve(DHCP, files=("/srv/shop2",))),
    "namesake volumes": (project("first", data=("db",)), project("second", data=("db",))),
}


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("case", NEEDS)
async def test_a_service_waits_for_a_broken_one_that_it_needs(nodes, nursery, case):
    site = await Lone(nodes, nursery, *NEEDS[case], broken={"first"}).form()
    assert site.running() == []
    assert site.manager.view("second").held_up_by == "first"
    site.repair("first")
    await nodes.until(lambda: site.running() == ["first", "second"])


@pytest.mark.parametrize("case", NEEDS_NOT)
async def test_a_broken_service_holds_up_no_other(nodes, nursery, case):
    site = await Lone(nodes, nursery, *NEEDS_NOT[case], broken={"first"}).form()
    assert site.running() == ["second"]
    assert len(site.stub("first").tenures) > 1, "it is retried"


async def test_the_order_holds_until_the_first_start_has_failed(nodes, nursery):
    site = await Lone(nodes, nursery, BROKER, DHCP, broken={"first"}).form()
    site.stub("first").start_seconds = 3
    await site.begin_another_tenure()
    await trio.sleep(2.5)
    assert site.running() == []
    await trio.sleep(1)
    assert site.running() == ["second"]


async def test_the_printed_command_frees_a_whole_chain(nodes, nursery):
    chain = command("b", requires=("a",)), command("c", requires=("b",))
    site = await Lone(nodes, nursery, command("a"), *chain, command("d"), broken={"a"}).form()
    assert site.running() == ["d"]
    faults = faults_of(nodes.up["n1"].node.status())
    [advised] = [each for each in faults if "service stop" in each.remedy()]
    assert "If b, c can do without it, run `nefia service stop a`" in advised.remedy()
    await nodes.ask("n1", "service_stop", name="a")
    await nodes.until(lambda: site.running() == ["d", "b", "c"])


async def test_a_stopped_service_passes_no_wait_on(nodes, nursery):
    chain = command("b", requires=("a",)), command("c", requires=("b",))
    site = await Lone(nodes, nursery, command("a"), *chain, broken={"a"}).form()
    await nodes.ask("n1", "service_stop", name="b")
    await nodes.until(lambda: site.running() == ["c"])


async def test_only_the_key_waits_for_a_service_that_cannot_start_here(nodes, nursery):
    site = Lone(nodes, nursery, IP, command("web", requires=("ip",)), command("other"))
    site.services.links_down["n1"].set(True)
    await site.form()
    assert site.running() == ["other"]
    assert site.manager.view("web").held_up_by == "ip"
    site.services.links_down["n1"].set(False)
    await nodes.until(lambda: site.running() == ["other", "ip", "web"])


async def test_a_companion_needs_only_its_own_service(nodes, nursery):
    configs = HookConfig(name="hook"), command("wg0", requires=())
    site = await Lone(nodes, nursery, *configs, broken={"hook"}).form()
    companion = StubService(command("wg0:dns"), site.guard)
    site.manager.supervisor.add_companion(companion, of="wg0", stopped=())
    await nodes.until(lambda: companion.runs)


async def test_a_change_does_not_wait_for_the_next_attempt_of_a_broken_service(nodes, nursery):
    site = await Lone(nodes, nursery, BROKER, DHCP, broken={"first"}).form()
    site.stub("first").start_seconds = 5
    await site.services.reload("n1", BROKER, evolve(DHCP, run=("newer",)))
    await trio.sleep(1)
    assert site.stub("second").config.run == ("newer",)
    assert site.stub("second").runs


async def test_a_tunnel_does_not_await_broken_services_to_call_its_devices(nodes, nursery):
    site = await Lone(nodes, nursery, *NEEDS["named"], broken={"first"}).form()
    with trio.fail_after(1):
        for each in site.manager.supervisor.all:
            await site.manager.supervisor.until_passed(each)


# A worker's failures.


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("services", "moves"),
    [
        ((APP, WORKER), False),
        ((WORKER, APP), False),
        ((APP, evolve(WORKER, on_failure="auto")), True),
        ((WORKER, evolve(WORKER, name="mail")), True),
    ],
)
async def test_a_broken_worker_moves_only_workers_by_default(nodes, nursery, services, moves):
    site = await Site(nodes, nursery, *services).form()
    for each in site.on_n1.values():
        each.job_seconds = 0
    site.break_for_good("job")
    await trio.sleep(4)
    assert len(site.on_n1["job"].tenures) >= 3
    assert leaders(site.services) == (["n1", "n2"] if moves else ["n1"])


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("app", "moves"),
    [
        (evolve(APP, requires=("job",)), True),
        (evolve(APP, files=("/srv/shop",)), True),
        (evolve(APP, files=("/srv/shop",), finishes_jobs=True), False),
    ],
    ids=["by requires", "by its files", "only another worker"],
)
async def test_a_broken_worker_moves_the_service_that_waits_for_it(nodes, nursery, app, moves):
    configs = IP, evolve(WORKER, files=("/srv/shop",)), app

    def new_guard(name, *arguments):
        return GuardOfBroken({"job"} if name == "n1" else set(), configs, name, *arguments)

    services = ServiceCluster(nodes, nursery, names=(), new_guard=new_guard)
    await nodes.form("n1", "n2", "n3")
    await trio.sleep(5)
    running = {life.service: life.node for life in services.lives.running()}
    assert running == ({"ip": "n2", "job": "n2", "app": "n2"} if moves else {"ip": "n1"})


# Any list, through any events.


class Plan:
    """A random list of services, which knows by construction what each of them needs."""

    def __init__(self, random):
        self.configs = {}
        self.needs = {}
        for_all = set()
        by_directory = {"/srv/x": set(), "/srv/y": set()}
        for name in "abcdefg":
            keys = {"name": name}
            self.needs[name] = set(for_all)
            if random.random() < 0.4:
                directory = random.choice([*by_directory])
                keys[random.choice(["files", "accept_local_data"])] = (directory,)
                self.needs[name] |= by_directory[directory]
                by_directory[directory].add(name)
            if random.random() < 0.5:
                keys["requires"] = tuple(it for it in self.configs if random.random() < 0.3)
                self.needs[name] = set(keys["requires"])
            kind = random.choice(["command", "worker", "unit"] * 2 + ["hook", "oneshot", "before"])
            if kind in ("hook", "oneshot", "before"):
                for_all.add(name)
            self.configs[name] = {
                "command": command,
                "worker": partial(command, finishes_jobs=True),
                "before": partial(command, before_start=("true",)),
                "unit": partial(SystemdConfig, unit="server.service"),
                "oneshot": partial(SystemdConfig, unit="oneshot.service"),
                "hook": HookConfig,
            }[kind](**keys)

    def able_to_run(self, broken, stopped):
        """Return the wanted services that are not broken, and that need no broken one."""
        down = set()
        for name, needs in self.needs.items():
            if name not in stopped and (name in broken or needs & down):
                down.add(name)
        return self.needs.keys() - down - stopped


@pytest.mark.parametrize("seed", mostly_for_release(range(40), landing=4))
async def test_a_service_that_needs_no_broken_one_runs(nodes, nursery, monkeypatch, seed):
    """In a new tenure no other service does, whereas otherwise one may be left from before."""
    monkeypatch.setattr(supervisor, "MAX_RETRY_SECONDS", 1.0)
    random = Random(seed)
    plan = Plan(random)
    names = [*plan.configs]
    broken = random.sample(names, 2)
    site = await Lone(nodes, nursery, *plan.configs.values(), broken=broken).form()
    stopped = set()

    async def cause(event, name):
        if event == "break":
            site.break_(name)
        elif event == "repair":
            site.repair(random.choice(sorted(site.broken) or names))
        elif event == "crash":
            site.stub(name).fail()
        elif event == "operator":
            stopped.symmetric_difference_update({name})
            await nodes.ask("n1", "service_stop" if name in stopped else "service_start", name=name)
        elif event == "hold":
            site.services.holds["n1"] = "a push is being installed"
        elif event == "tenure":
            await site.begin_another_tenure()
        else:
            for each in random.sample(names, 3):
                if event == "files":
                    site.stub(each).has_other_files = True
                else:
                    variables = (("VERSION", str(random.random())),)
                    plan.configs[each] = evolve(plan.configs[each], env=variables)
            await site.services.reload("n1", *plan.configs.values())

    events = ["break", "repair", "crash", "operator", "hold", "tenure", "files", "settings"]
    for _ in range(6):
        for event in random.choices(events, k=3):
            with suppress(ServiceFailed):  # An operator's start of a broken service fails.
                await cause(event, random.choice(names))
            await trio.sleep(random.choice([0, 0.015, 0.3]))
        site.services.holds["n1"] = ""
        await trio.sleep(2.5)
        assert set(site.running()) >= plan.able_to_run(site.broken, stopped)

    await site.begin_another_tenure()
    await trio.sleep(1)
    assert set(site.running()) == plan.able_to_run(site.broken, stopped)
