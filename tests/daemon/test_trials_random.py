"""Good and bad pushes and rollbacks, while servers crash and are cut off.

The cluster ends on a good version, or on a failed one with its fault. A command that exits with 0
has a version that serves. No migration runs for a rollback, or again after its success was
committed. A service that needs no broken one runs.
"""

import os
from functools import partial
from itertools import count
from random import Random

import pytest
import trio

from nefia.base.errors import EXIT_REVERTED
from tests.daemon.deploying import BAD, MIGRATES, SHEBANG, deployments
from tests.node.conftest import _few_logs  # noqa: F401 - logs would mix with the commands' output

pytestmark = [
    pytest.mark.simulated,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may push"),
    pytest.mark.release,
    pytest.mark.timeout(900),  # A seed takes about a minute of CPU.
]
SEEDS = range(6)
COMMANDS = 8
NAMES = ("dns", "web")
NEEDS = {"dns": ["dns"], "web": ["dns", "web"], "mail": ["mail"]}
"""`web` needs `dns`, since that migrates. `mail` comes last, and never changes."""
SETTLE_SECONDS = 600


async def disturb(site, random, is_over):
    """Crash or cut off one server at a time, most often the leader."""
    while not is_over.is_set():
        await trio.sleep(random.uniform(0, 30))
        leaders = [each for each in site.running if each.node.leads]
        member = random.choice([*site.members, *leaders * 3])
        if random.random() < 0.5:
            await member.kill()
            await trio.sleep(random.uniform(0, 15))
            await site.start(member)
        else:
            site.isolate(member)
            await trio.sleep(random.uniform(0, 15))
            site.network.heal()


def scripts_on(member):
    files = {name: member.directory / f"{name}.sh" for name in NEEDS}
    return {name: path.read_text().removeprefix(SHEBANG) for name, path in files.items()}


def is_bad(script):
    return script.split()[0] in (*BAD, "unmigratable")


async def command(site, random, number):
    """Run one command, which may be interrupted. Check what its success has promised."""
    member = random.choice(site.members)
    choice = random.random()
    edited = {}
    if choice < 0.75:
        script = f"{random.choice([*BAD, 'unmigratable', 'good', 'good', 'good', 'slow'])} {number}"
        edited = dict.fromkeys(random.choice([["web"], ["web"], NAMES]), script)
        for name in edited:
            site.edit(member, name, script)
    words = ["rollback"] if choice > 0.87 else ["push", *["--no-revert"] * (choice < 0.15)]
    result = None
    seconds = random.choice([3, SETTLE_SECONDS, SETTLE_SECONDS])
    with trio.move_on_after(seconds):
        result = await site.config(member, *words, "--yes")
    assert result or seconds < SETTLE_SECONDS, "the command does not end"
    if result and result.exit_code == EXIT_REVERTED:
        assert not edited.items() & site.serving().items(), result.output
    if result and result.exit_code == 0:
        assert not any(map(is_bad, edited.values())), result.output
        assert edited.items() <= site.last_runs.items(), result.output


def check_migration(site, name, script):
    """No node may know of a success with this version, and that must not be a rollback."""
    leader = next(each for each in site.running if each.node.services.is_serving)
    version = leader.node.machine.trials.current.version
    assert not site.bundle_of(leader, version).rollback_of
    for member in site.running:
        known = member.node.machine.trials.records.get(version)
        assert known is None or name in known.unmigrated


def is_settled(site):
    tables = [each.node.machine.trials for each in site.members]
    versions = {each.node.status().config_version.node for each in site.members}
    return not any(each.open for each in tables) and versions == {tables[0].current.version}


async def check_independence(site):
    """Wait until each service runs that needs no broken one, by the files of the leader."""
    for _ in range(SETTLE_SECONDS):
        scripts = scripts_on(await site.leader())
        broken = {name for name, script in scripts.items() if is_bad(script)}
        if site.serving().keys() >= {name for name, it in NEEDS.items() if broken.isdisjoint(it)}:
            return
        await trio.sleep(1)
    raise AssertionError(f"of {scripts}, only {site.serving()} run")


@pytest.mark.parametrize("seed", SEEDS)
async def test_the_cluster_ends_on_a_good_version_or_with_a_fault(seed):
    random = Random(seed)
    async with deployments(dns=MIGRATES, web=MIGRATES, mail={"requires": []}) as site:
        site.on_migration = partial(check_migration, site)
        is_over = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(disturb, site, Random(random.random()), is_over)
            for number in range(2, 2 + COMMANDS):
                await command(site, random, number)
                await trio.sleep(random.uniform(0, 5))
            is_over.set()
        await trio.sleep(30)  # A pending push may resume.
        for seconds in count():
            if is_settled(site):
                break
            assert seconds < SETTLE_SECONDS, "a trial does not end"
            await trio.sleep(1)
        await trio.sleep(60)

        leader = await site.leader()
        trials = leader.node.machine.trials
        if trials.current.state == "failed":
            assert all("version_failed" in site.codes(each) for each in site.members)
        else:
            assert trials.current.state == "good"
            assert "version_failed" not in site.codes(leader)
            # A refused push leaves its edits on one server, so the version is read from its bundle.
            scripts = site.scripts_of(leader, trials.current.version)
            assert not any(is_bad(scripts[name]) for name in trials.current.services)
        await check_independence(site)

        # Few schedules end on a failed version, so each gets one, and a failover in it.
        script = f"{random.choice([*BAD, 'unmigratable'])} last"
        failed = await site.deploy(leader, script, "--no-revert", name=random.choice(NAMES))
        assert failed.exit_code == 1, failed.output
        await (await site.leader()).kill()
        await trio.sleep(30)
        await check_independence(site)
