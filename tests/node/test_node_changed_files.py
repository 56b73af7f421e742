"""Changed files restart the services in order, and a unit reloads in its turn."""

from random import Random

import pytest
import trio
from attrs import evolve

from tests.node.configurations import A, B, C, D
from tests.node.service_stubs import ServiceCluster

pytestmark = pytest.mark.slow


class Site:
    """The services a, b, c and d on the leader n1."""

    def __init__(self, services):
        self.services = services
        self.reloads = []
        self.began = trio.current_time()

    def stub(self, name):
        stubs = self.services.guards["n1"].services
        return next(each for each in reversed(stubs) if each.config.name == name)

    def change_files(self, names):
        for name in names:
            self.stub(name).has_other_files = True

    def make_unit(self, name):
        """Let the service reload its files, which takes a second."""
        stub = self.stub(name)

        async def would_reload():
            return stub.has_other_files

        async def refresh():
            if stub.has_other_files:
                self.reloads.append((trio.current_time(), f"({name}"))
                await trio.sleep(1)
                self.reloads.append((trio.current_time(), f"{name})"))
                stub.has_other_files = False
            return True

        stub.would_reload = would_reload
        stub.refresh = refresh

    def steps(self):
        """Return "+a" when a is ready, "-a" when it is gone, and "(a", "a)" around its reload."""
        lives = self.services.lives.lives
        found = [(each.begin, f"+{each.service}") for each in lives]
        found += [(each.end, f"-{each.service}") for each in lives]
        found += self.reloads
        in_order = sorted(found, key=lambda each: each[0])
        return [step for at, step in in_order if self.began <= at <= trio.current_time()]


@pytest.fixture
async def site(nodes, nursery):
    services = ServiceCluster(nodes, nursery, names=("a", "b", "c", "d"))
    await nodes.form("n1", "n2", "n3")
    await nodes.until(lambda: len(services.lives.running()) == 4)
    await trio.sleep(1)
    return Site(services)


async def test_a_server_starts_only_after_its_migration(site):
    site.stub("a").start_seconds = 5
    site.change_files("ac")
    await site.services.reload("n1", A, B, C, D)
    await trio.sleep(10)
    assert site.steps() == ["-c", "-a", "+a", "+c"]


@pytest.mark.release
async def test_a_failing_migration_keeps_the_new_code_from_serving(site):
    migrating = evolve(A, before_start=("true",), on_failure="retry")
    site.stub("a").config = migrating
    site.stub("a").broken = "no such column"
    site.change_files("ac")
    await site.services.reload("n1", migrating, B, C, D)
    await trio.sleep(20)
    assert site.steps() == ["-c", "-a"]

    site.stub("a").broken = ""
    await site.services.reload("n1", migrating, B, C, D)
    await trio.sleep(1)
    assert site.steps() == ["-c", "-a", "+a", "+c"]


@pytest.mark.release
async def test_a_second_push_during_the_migration_is_migrated_first(site):
    site.stub("a").start_seconds = 5
    site.change_files("ac")
    await site.services.reload("n1", A, B, C, D)
    await trio.sleep(2)
    site.change_files("ac")
    await site.services.reload("n1", A, B, C, D)
    await trio.sleep(12)
    assert [step for step in site.steps() if step[0] == "+"] == ["+a", "+a", "+c"]


@pytest.mark.release
async def test_a_unit_reloads_in_its_turn(site):
    site.stub("a").start_seconds = 5
    site.make_unit("b")
    site.change_files("abc")
    await site.services.reload("n1", A, B, C, D)
    await trio.sleep(10)
    assert site.steps() == ["-c", "-a", "+a", "(b", "b)", "+c"]


@pytest.mark.release
@pytest.mark.parametrize("seed", range(12))
async def test_any_mix_of_changes_keeps_the_order(site, seed):
    random = Random(seed)
    changes = {name: random.choice(["none", "files", "settings", "reload"]) for name in "abcd"}
    configs = []
    for config in (A, B, C, D):
        change = changes[config.name]
        stub = site.stub(config.name)
        stub.start_seconds = random.uniform(0.1, 3)
        stub.stop_seconds = random.uniform(0.1, 3)
        stub.has_other_files = change != "none"
        if change == "reload":
            site.make_unit(config.name)
        configs.append(evolve(config, run=("other",)) if change == "settings" else config)

    await site.services.reload("n1", *configs)
    await trio.sleep(30)

    expected = [f"-{name}" for name in "dcba" if changes[name] in ("files", "settings")]
    for name, change in changes.items():
        if change == "reload":
            expected += [f"({name}", f"{name})"]
        elif change != "none":
            expected.append(f"+{name}")
    assert site.steps() == expected


@pytest.mark.release
async def test_a_start_that_a_reload_overtakes_is_no_failure_of_the_new_version(site):
    """As when a rollback arrives while a new leader makes its first start of the bad version."""
    leader = site.services.cluster.up["n1"].node.services
    stub = site.stub("c")
    stub.start_seconds, stub.broken = 5, "the old migration has failed"
    site.change_files("c")
    await site.services.reload("n1", A, B, C, D)
    await trio.sleep(1)
    await site.services.reload("n1", A, B, C, D)

    await trio.sleep(6)
    assert (leader.view("c").state, leader.view("c").failures) == ("starting", 0)
    await trio.sleep(5)
    assert leader.view("c").failures == 1, "the start with the new files counts"
