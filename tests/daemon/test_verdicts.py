"""A trial's verdict is true: what it calls good serves, and what it undoes was at fault."""

import os

import pytest
import trio

from nefia.base.errors import EXIT_REVERTED
from nefia.services.checks.network import HttpAnswer
from nefia.services.interface import DataSource
from tests.daemon.deploying import MIGRATES, deployments
from tests.node.conftest import _few_logs  # noqa: F401 - logs would mix with the commands' output
from tests.tls.cluster import soon

pytestmark = [
    pytest.mark.simulated,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may push"),
    pytest.mark.slow,
]
FIRST = {"dns": "good 1", "web": "good 1"}
SHARING = {"accept_local_data": ["/var/tmp"]}
"""`web` then restarts with `dns`."""
STAYS = {"on_failure": "retry"}
EXIT_UNKNOWN = 7


def starts(site, name):
    return [life.node for life in site.lives.lives if life.service == name]


# Which services count.


async def test_a_version_fails_by_a_service_that_restarts_with_the_changed_one():
    async with deployments(dns=SHARING, web=SHARING) as site:
        failed = await site.deploy(site.members[1], "breaks-web 2", name="dns")
        assert failed.exit_code == EXIT_REVERTED, failed.output
        assert "nefia service logs web" in failed.output
        assert site.serving() == FIRST
        assert set(starts(site, "dns")) == {site.members[0].id}


@pytest.mark.release
async def test_a_dependant_that_was_down_before_fails_no_push():
    async with deployments(dns=SHARING, web=SHARING | STAYS) as site:
        leader, standby, _ = site.members
        site.broken.add("web")
        site.guards[leader.id].services[-1].fail()
        await trio.sleep(5)
        assert (await site.deploy(standby, "good 2", name="dns")).exit_code == 0


@pytest.mark.release
async def test_an_edit_on_a_standby_does_not_bring_a_broken_service_into_the_trial():
    async with deployments(web=STAYS) as site:
        leader, standby, other = site.members
        site.broken.add("web")
        site.guards[leader.id].services[-1].fail()
        site.edit(other, "web", "good by hand")
        await other.daemon._reload()
        pushed = await site.deploy(standby, "good 2", name="dns")
        assert pushed.exit_code == 0, pushed.output


async def test_the_way_back_fails_over_if_the_service_cannot_start_on_the_leader():
    async with deployments() as site:
        leader, standby, _ = site.members
        site.broken.add((leader.id, "web"))
        failed = await site.deploy(standby, "good 2")
        assert failed.exit_code == EXIT_REVERTED, failed.output
        assert site.serving() == FIRST
        assert not leader.node.leads


@pytest.mark.release
async def test_a_way_back_with_new_variables_fails_over_too():
    async with deployments(web={"env": {"TOKEN": "leaked"}}) as site:
        leader, standby, _ = site.members
        site.broken.add((leader.id, "web"))
        failed = await site.deploy(standby, "good 2", env={"TOKEN": "new"})
        assert failed.exit_code == EXIT_REVERTED, failed.output
        assert site.serving() == FIRST


@pytest.mark.release
async def test_a_rollback_to_what_has_passed_fails_over_and_its_command_waits_for_that():
    async with deployments() as site:
        leader, standby, _ = site.members
        assert (await site.deploy(standby, "exits 2", "--no-revert")).exit_code == 1
        site.broken.add((leader.id, "web"))
        assert (await site.config(standby, "rollback", "--yes")).exit_code == 0
        assert site.serving() == FIRST


@pytest.mark.release
async def test_a_push_of_another_service_does_not_make_a_broken_one_good():
    async with deployments(web=STAYS) as site:
        leader, standby, _ = site.members
        assert (await site.deploy(standby, "crashes 2", "--no-revert")).exit_code == 1
        added = await site.deploy(standby, "good 3", name="mail")
        assert added.exit_code == 0, added.output
        assert "web has failed with version 2" in added.stderr
        assert "version_failed" in site.codes(leader)

        assert (await site.deploy(standby, "exits 4", name="mail")).exit_code == EXIT_REVERTED
        assert site.serving()["mail"] == "good 3"

        failed = await site.deploy(standby, "exits 6")
        assert failed.exit_code == 1
        assert "version 2 was pushed with --no-revert" in failed.stderr

        rolled_back = await site.config(standby, "rollback", "--yes")
        assert "undoes changes of mail" in rolled_back.stderr
        assert rolled_back.exit_code == 0, rolled_back.output
        assert site.serving() == FIRST
        assert "version_failed" not in site.codes(leader)


@pytest.mark.release
async def test_the_cure_of_one_service_lets_the_others_of_a_failed_version_pass():
    async with deployments(web={"requires": ["dns"]}) as site:
        leader, standby, _ = site.members
        site.edit(standby, "web", "good 2")
        assert (await site.deploy(standby, "exits 2", "--no-revert", name="dns")).exit_code == 1
        assert (await site.deploy(standby, "good 3", name="dns")).exit_code == 0
        assert "version_failed" not in site.codes(leader)
        assert (await site.deploy(standby, "exits 4")).exit_code == EXIT_REVERTED
        assert site.serving() == {"dns": "good 3", "web": "good 2"}


@pytest.mark.release
async def test_the_cure_of_a_stopped_service_is_not_judged_by_its_old_failures():
    """The service has never run with its old files, so the push does not reset its count."""
    async with deployments(web=STAYS) as site:
        leader, standby, _ = site.members
        assert (await site.deploy(standby, "exits 2", "--no-revert")).exit_code == 1
        await leader.ask("service_stop", name="web")
        assert (await site.deploy(standby, "slow 3")).exit_code == 0
        await leader.ask("service_start", name="web")
        await trio.sleep(25)
        assert (await site.results(standby))[3] == "good"
        assert site.serving()["web"] == "slow 3"


# Which time counts.


@pytest.mark.release
async def test_the_cluster_clock_may_be_set_forward_during_a_trial():
    async with deployments() as site:
        leader, standby, _ = site.members
        replica = leader.node.replica

        async def set_forward():
            await soon(lambda: site.serving().get("web") == "good 2")
            await trio.sleep(2)
            now = leader.node.history.clock.now()
            replica.cluster_clock.lead(now, replica.cluster_ms(now) + 1)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(set_forward)
            pushed = await site.deploy(standby, "good 2")
        assert pushed.exit_code == 0, pushed.output


def block_start(monkeypatch, name):
    """Return a list. While it has an item, the service cannot start, as without its data."""
    blocked = ["its data is on a node that is down"]

    def obstacle(self, asked):
        return blocked[0] if blocked and asked == name else ""

    monkeypatch.setattr(DataSource, "obstacle", obstacle)
    for each in DataSource.__subclasses__():
        monkeypatch.setattr(each, "obstacle", obstacle)
    return blocked


@pytest.mark.release
async def test_time_does_not_count_while_the_last_good_version_could_not_run_either(monkeypatch):
    monkeypatch.setattr("nefia.cli.config.trial.PAUSED_SECONDS", 70)
    async with deployments() as site:
        standby = site.members[1]
        blocked = block_start(monkeypatch, "web")
        pushed = await site.deploy(standby, "good 2")
        assert pushed.exit_code == EXIT_UNKNOWN, pushed.output
        assert blocked.pop() in pushed.stderr
        assert (await site.config(standby, "push", "--yes")).exit_code == 0
        assert await site.results(standby) == {1: "good", 2: "good"}


@pytest.mark.release
async def test_a_wait_that_the_version_has_caused_counts(monkeypatch):
    async with deployments() as site:
        block_start(monkeypatch, "mail")
        pushed = await site.deploy(site.members[1], "good 2", name="mail")
        assert pushed.exit_code == EXIT_REVERTED, pushed.output


@pytest.mark.release
@pytest.mark.parametrize("proxy", ["dns", "mail"], ids=["before it", "after it"])
@pytest.mark.parametrize("fails_over", [False, True])
async def test_a_check_through_a_migrating_service_moves_nothing(proxy, fails_over):
    checked = {proxy: {"check_http": "http://proxy/", "on_failure": "yield"}}
    async with deployments(web=MIGRATES, **checked) as site, trio.open_nursery() as nursery:
        leader, standby, _ = site.members
        site.answer = lambda _: HttpAnswer("" if "web" in site.serving() else "502")
        site.migrate_seconds = 45
        site.migrations.clear()

        async def fail_over():
            await soon(lambda: site.migrations)
            await leader.kill()

        if fails_over:
            nursery.start_soon(fail_over)
        pushed = await site.deploy(standby, "good 2")
        assert pushed.exit_code == 0, pushed.output
        assert len(site.migrations) == 1 + fails_over
        await soon(lambda: proxy in site.serving())
        assert len(set(starts(site, proxy))) == 1 + fails_over


@pytest.mark.release
async def test_a_dependant_whose_check_fails_beside_the_ready_service_fails_the_version():
    async with deployments(web={"check_http": "http://proxy/", "requires": ["dns"]}) as site:
        site.answer = lambda _: HttpAnswer("" if site.serving().get("dns") == "good 1" else "502")
        failed = await site.deploy(site.members[1], "good 2", name="dns")
        assert failed.exit_code == EXIT_REVERTED, failed.output


# The way back.


@pytest.mark.release
async def test_the_way_back_keeps_a_changed_variable():
    async with deployments(web={"env": {"TOKEN": "leaked"}}) as site:
        failed = await site.deploy(site.members[1], "exits 2", env={"TOKEN": "new", "MORE": "1"})
        assert failed.exit_code == EXIT_REVERTED, failed.output
        assert "with the new variables of web" in failed.stderr
        assert "on trial" in failed.stderr
        assert site.serving() == FIRST
        assert site.variables("web") == {"TOKEN": "new", "MORE": "1"}


@pytest.mark.release
@pytest.mark.parametrize("padding", [0, 9 << 20], ids=["small", "with a body"])
async def test_the_way_back_keeps_a_changed_env_file(padding):
    async with deployments() as site:
        standby = site.members[1]
        app = standby.directory / "app"
        app.mkdir(mode=0o755)
        (app / "video").write_bytes(bytes(padding))
        (app / "code").write_text("old")
        (app / ".env").write_text("TOKEN=leaked")
        keys = {"files": [str(app)], "env_file": str(app / ".env")}
        assert (await site.deploy(standby, "good 2", **keys)).exit_code == 0

        other = site.members[2]
        (other.directory / "app/code").write_text("new")
        (other.directory / "app/.env").write_text("TOKEN=new")
        failed = await site.deploy(other, "exits 3")
        assert failed.exit_code == EXIT_REVERTED, failed.output
        for member in site.members:
            assert (member.directory / "app/code").read_text() == "old"
            assert (member.directory / "app/.env").read_text() == "TOKEN=new"


@pytest.mark.release
@pytest.mark.parametrize(
    ("script", "env", "exit_code", "says"),
    [
        ("exits 2", {"TOKEN": "old", "MORE": "1"}, EXIT_REVERTED, "and serves"),
        ("exits 2", None, 1, "has removed a variable of web"),
        ("good 1", {"TOKEN": "new"}, 1, "only in the values of variables"),
    ],
    ids=["added", "removed", "nothing else"],
)
async def test_other_changes_of_variables(script, env, exit_code, says):
    async with deployments(web={"env": {"TOKEN": "old"}} | STAYS) as site:
        if script == "good 1":
            site.broken.add("web")
        failed = await site.deploy(site.members[1], script, env=env)
        assert failed.exit_code == exit_code, failed.output
        assert says in failed.stderr
        if exit_code == EXIT_REVERTED:
            assert site.variables("web") == {"TOKEN": "old"}


@pytest.mark.release
async def test_a_private_file_goes_back_and_is_named():
    async with deployments() as site:
        leader, standby, _ = site.members
        site.edit(standby, "web", "exits 2")
        (standby.directory / "web.sh").chmod(0o700)
        failed = await site.config(standby, "push", "--yes")
        assert failed.exit_code == EXIT_REVERTED, failed.output
        assert "add --no-revert" in failed.stderr
        assert f"replaced a secret in {standby.directory}/web.sh" in failed.stderr
        notices = {each.code: each for each in leader.node.status().remarks}
        assert "web.sh" in notices["version_reverted"].message


@pytest.mark.release
async def test_old_code_does_not_migrate_a_newer_database():
    async with deployments(web=MIGRATES) as site:
        standby = site.members[1]
        assert (await site.deploy(standby, "good 1", stop_timeout="3s")).exit_code == 0
        assert (await site.deploy(standby, "crashes 3")).exit_code == EXIT_REVERTED
        assert (await site.deploy(standby, "good 1", stop_timeout="4s")).exit_code == 0
        assert (await site.deploy(standby, "good 6")).exit_code == 0
        assert (await site.deploy(standby, "good 1")).exit_code == 0
        migrated = [script for _, script in site.migrations]
        assert migrated == ["good 1", "good 1", "crashes 3", "good 6"]


@pytest.mark.release
async def test_a_failed_migration_is_not_repeated_while_the_leader_asks_about_the_way_back():
    async with deployments(web=MIGRATES) as site:
        leader, _, other = site.members
        site.migrate_seconds = 0.1
        site.on_migration = lambda *_: site.isolate(other)
        assert (await site.deploy(leader, "unmigratable 2")).exit_code == EXIT_REVERTED
        assert [script for _, script in site.migrations] == ["good 1", "unmigratable 2"]


# What counts as passing.


def to_https(headers):
    """Like Django, the service redirects a request that does not say that it came by HTTPS."""
    is_secure = headers.get("X-Forwarded-Proto") == "https"
    return HttpAnswer(redirect="" if is_secure else "https://shop.example.com/")


@pytest.mark.release
async def test_a_redirect_to_https_fails_a_trial_but_no_way_back():
    async with deployments(web={"check_http": "http://web/"}) as site:
        standby = site.members[1]
        site.answer = to_https
        refused = await site.deploy(standby, "good 2")
        assert "web would fail its trial" in refused.stderr
        assert site.serving() == FIRST

        failed = await site.deploy(standby, "good 2", "--force")
        assert failed.exit_code == EXIT_REVERTED, failed.output
        assert "check_headers: {Host: shop.example.com, X-Forwarded-Proto: https}" in failed.stderr
        assert (await site.deploy(standby, "good 4", name="dns")).exit_code == 0

        cured = await site.deploy(standby, "good 5", check_headers={"X-Forwarded-Proto": "https"})
        assert cured.exit_code == 0, cured.output
        assert (await site.config(standby, "rollback", "--yes")).exit_code == 0


@pytest.mark.release
@pytest.mark.parametrize("was_failing", [False, True])
async def test_a_worker_that_fails_every_task_fails_its_trial(was_failing):
    async with deployments(web={"finishes_jobs": True, "queues": ["mail"]}) as site:
        leader, standby, _ = site.members

        async def fail_tasks():
            for number in range(3):
                await leader.ask("queue_push", queue="mail", payload=number, max_attempts=1)
                task = (await leader.ask("queue_claim", queue="mail", worker="web"))["task"]
                await leader.ask("queue_fail", id=task["id"], token=task["token"])

        async def work():
            await soon(lambda: site.serving().get("web") == "good 2")
            await fail_tasks()

        if was_failing:
            await fail_tasks()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            pushed = await site.deploy(standby, "good 2", "--no-revert")
        assert pushed.exit_code == (0 if was_failing else 1), pushed.output
        repeated = await site.config(standby, "push", "--yes", "--no-revert")
        assert repeated.exit_code == pushed.exit_code, repeated.output
