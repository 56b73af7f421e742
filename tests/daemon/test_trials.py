"""A pushed version is on trial until it works, and a bad one undoes itself where that is safe."""

import json
import os
from functools import cache

import pytest
import trio

from nefia.api.history import ConditionBegan
from nefia.base.errors import EXIT_REVERTED
from nefia.base.feature_levels import OLDEST_LEVEL
from nefia.node.replication.replica import Replica
from nefia.provisioning.push.judge import STEADY_SECONDS
from nefia.provisioning.push.trials import TrialKeeper
from nefia.services.checks.network import HttpAnswer
from nefia.state.cluster.events import decode_detail
from nefia.state.cluster.statements import encode_statement
from tests.daemon.deploying import BAD, deployments
from tests.node.conftest import _few_logs  # noqa: F401 - logs would mix with the commands' output
from tests.tiers import mostly_for_release
from tests.tls.cluster import error_of, soon

pytestmark = [
    pytest.mark.simulated,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root may push"),
    pytest.mark.slow,
]
FIRST = {"dns": "good 1", "web": "good 1"}
PREPARED = {"before_start": ["/bin/true"]}


def alerts(member):
    events = member.node.machine.history(1000)
    what = (decode_detail(each.kind, each.node_id, each.detail) for each in events)
    return [it.condition.code for it in what if isinstance(it, ConditionBegan) and it.alerts]


def is_on_trial(member, version):
    trial = member.node.machine.trials.open
    return trial is not None and trial.version == version


async def interrupted(site, member, script):
    """Push version 2, and press Ctrl-C once it is on trial."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(site.deploy, member, script)
        await soon(lambda: is_on_trial(member, 2))
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("behaviour", mostly_for_release(BAD, landing=1))
async def test_a_bad_version_undoes_itself_and_harms_no_other_service(behaviour):
    async with deployments(web={"on_failure": "yield"}) as site:
        leader, standby, _ = site.members
        failed = await site.deploy(standby, f"{behaviour} 2")
        assert failed.exit_code == EXIT_REVERTED
        assert "nefia config diff 1 2" in failed.output
        assert "nefia service logs web" in failed.output
        assert site.serving() == FIRST
        assert await site.results(standby) == {1: "good", 2: "failed", 3: "good"}
        assert [life.service for life in site.lives.lives].count("dns") == 1
        assert alerts(leader) == ["version_reverted"]
        assert "version_failed" not in site.codes(leader)


@pytest.mark.release
@pytest.mark.parametrize(
    ("keys", "failing", "exit_code"),
    [
        ({}, range(7, 1000), EXIT_REVERTED),
        ({"check_interval": "30s"}, range(1, 1000), EXIT_REVERTED),
        ({}, range(9, 12), 0),
        ({"check_interval": "90s"}, range(9, 12), 0),
        ({}, [second for second in range(1000) if second % 6 >= 2], EXIT_REVERTED),
    ],
    ids=["near the end", "between two checks", "for a moment", "once in 90 s", "again and again"],
)
async def test_a_trial_ends_with_a_check(keys, failing, exit_code):
    """Version 2 answers with errors in the `failing` seconds after its first check."""
    first_check_at = cache(trio.current_time)

    def answer(headers):
        is_new = site.last_runs["web"] == "good 2"
        has_failed = is_new and int(trio.current_time() - first_check_at()) in failing
        return HttpAnswer("500" if has_failed else "")

    async with deployments() as site:
        site.answer = answer
        pushed = await site.deploy(site.members[1], "good 2", check_http="http://web/", **keys)
        assert pushed.exit_code == exit_code, pushed.output


@pytest.mark.release
async def test_a_repeated_push_fails_again_but_a_deployment_of_the_good_files_does_not():
    async with deployments() as site:
        standby = site.members[1]
        assert (await site.deploy(standby, "exits 2")).exit_code == EXIT_REVERTED
        repeated = await site.config(standby, "push", "--yes")
        assert repeated.exit_code == EXIT_REVERTED
        assert "exits 2" in repeated.stderr
        assert (await site.deploy(standby, "good 1")).exit_code == 0
        assert max(await site.results(standby)) == 3


@pytest.mark.release
async def test_a_repeated_push_waits_for_the_trial_that_the_first_has_begun():
    async with deployments() as site:
        standby = site.members[1]
        await interrupted(site, standby, "hangs 2")
        assert (await site.results(standby))[2] == "on_trial"
        assert (await site.config(standby, "push", "--yes")).exit_code == EXIT_REVERTED
        assert site.serving() == FIRST


@pytest.mark.release
async def test_the_trial_outlasts_the_command_and_a_failover():
    async with deployments() as site:
        leader, standby, _ = site.members
        await interrupted(site, standby, "crashes 2")
        await leader.kill()
        await soon(lambda: standby.node.machine.trials.current.version == 3)
        await soon(lambda: site.serving() == FIRST)
        await site.start(leader)
        await soon(lambda: (leader.directory / "web.sh").read_text().endswith("good 1"))


@pytest.mark.release
async def test_the_command_waits_through_a_failover_for_a_slow_start():
    async with deployments() as site, trio.open_nursery() as nursery:
        leader, standby, _ = site.members

        async def fail_over():
            await soon(lambda: is_on_trial(leader, 2))
            await trio.sleep(15)
            await leader.kill()

        nursery.start_soon(fail_over)
        pushed = await site.deploy(standby, "slow 2")
        assert pushed.exit_code == 0, pushed.output
        assert site.serving()["web"] == "slow 2"


@pytest.mark.release
async def test_after_two_bad_pushes_that_stay_a_rollback_takes_the_last_good_version():
    async with deployments(web={"on_failure": "retry"}) as site:
        leader, standby, _ = site.members
        failed = await site.deploy(standby, "exits 2", "--no-revert")
        assert failed.exit_code == 1
        assert "--no-revert" in failed.stderr
        await soon(lambda: "version_failed" in alerts(leader))
        await soon(lambda: "version_failed" in site.codes(standby))

        failed = await site.deploy(standby, "exits 3")
        assert "version 2 was pushed with --no-revert" in failed.stderr
        assert (await site.config(standby, "push", "--yes")).exit_code == 1

        assert (await site.config(standby, "rollback", "--yes")).exit_code == 0
        assert site.serving() == FIRST
        assert [*(await site.results(standby)).values()] == ["good", *["failed"] * 3, "good"]
        assert "version_failed" not in site.codes(leader)


@pytest.mark.release
async def test_a_repeated_push_passes_once_the_cause_is_gone():
    async with deployments(web={"on_failure": "retry"}) as site:
        standby = site.members[1]
        site.broken.add("web")
        failed = await site.deploy(standby, "good 2")
        assert "has failed too" in failed.stderr
        assert "version_failed" in site.codes(site.members[0])
        site.broken.clear()
        assert (await site.config(standby, "push", "--yes")).exit_code == 1, "it is not version 2"
        assert (await site.deploy(standby, "good 1")).exit_code == 0
        assert site.serving() == FIRST


@pytest.mark.release
@pytest.mark.parametrize("is_recorded", mostly_for_release([True, False], landing=1))
async def test_old_code_never_follows_a_new_before_start(monkeypatch, is_recorded):
    async def at_once(*_):
        return ""

    if not is_recorded:
        monkeypatch.setattr(TrialKeeper, "clearance", at_once)
    async with deployments(web=PREPARED | {"on_failure": "retry"}) as site:
        failed = await site.deploy(site.members[1], "exits 2")
        assert ("before_start of web" in failed.stderr) is is_recorded
        assert ("migrate" in failed.stderr) is is_recorded
        assert (site.prepared[-1] == "exits 2") is is_recorded


@pytest.mark.release
async def test_a_before_start_that_has_not_begun_keeps_nothing_from_going_back():
    async with deployments(web=PREPARED | {"requires": ["dns"]}) as site:
        standby = site.members[1]
        site.edit(standby, "web", "good 2")
        assert (await site.deploy(standby, "exits 2", name="dns")).exit_code == EXIT_REVERTED
        assert site.serving() == FIRST
        assert "good 2" not in site.prepared


@pytest.mark.release
async def test_going_back_deletes_nothing_that_the_failed_version_has_stored():
    async with deployments() as site:
        leader, standby, _ = site.members
        (standby.directory / "app").mkdir(mode=0o755)
        (standby.directory / "app/code").write_text("1")
        listed = {"files": [str(standby.directory / "app")], "on_failure": "retry"}
        assert (await site.deploy(standby, "good 2", **listed)).exit_code == 0

        async with trio.open_nursery() as nursery:
            nursery.start_soon(site.deploy, standby, "crashes 3")
            await soon(lambda: site.serving().get("web") == "crashes 3")
            (leader.directory / "app/upload").write_text("an order")
        assert "app/upload" in leader.node.machine.trials.current.stays_because
        assert (leader.directory / "app/upload").exists()


@pytest.mark.release
async def test_a_service_that_was_failing_already_fails_no_trial_of_another():
    async with deployments(web={"on_failure": "retry"}) as site:
        leader, standby, _ = site.members
        site.broken.add("web")
        site.guards[leader.id].services[-1].fail()
        await trio.sleep(5)
        assert (await site.deploy(standby, "good 2", name="dns")).exit_code == 0
        assert site.serving() == {"dns": "good 2"}


@pytest.mark.release
async def test_a_push_during_a_trial_takes_over_its_services():
    async with deployments() as site:
        standby = site.members[1]
        await interrupted(site, standby, "hangs 2")
        await trio.sleep(1)
        assert (await site.deploy(standby, "good 3", name="dns")).exit_code == EXIT_REVERTED
        assert site.serving() == FIRST
        assert await site.results(standby) == {1: "good", 2: "superseded", 3: "failed", 4: "good"}


@pytest.mark.release
async def test_beside_an_older_member_a_push_is_tried_by_the_entries_that_it_knows(monkeypatch):
    async with deployments(web={"env": {"TOKEN": "leaked"}}) as site:
        standby = site.members[1]
        monkeypatch.setattr(Replica, "feature_level", OLDEST_LEVEL)
        failed = await site.deploy(standby, "crashes 2", env={"TOKEN": "new"})
        assert failed.exit_code == EXIT_REVERTED
        assert site.serving() == FIRST
        assert site.variables("web") == {"TOKEN": "new"}
        trials = standby.node.machine.trials.records
        assert [trials[version].level_of_values() for version in (2, 3)] == [0, 0]


@pytest.mark.release
async def test_no_member_can_put_the_fallback_of_a_good_version_into_force():
    async with deployments() as site:
        leader, standby, _ = site.members
        assert (await site.deploy(standby, "good 2")).exit_code == 0
        unused = encode_statement(leader.node.machine.trials.current.fallback.after(2))
        assert (await error_of(leader.ask("put_statement", statement=unused))).code == "conflict"
        pushed = await site.deploy(standby, "good 3", "-o", "json")
        assert json.loads(pushed.stdout)["version"] == 3


@pytest.mark.release
async def test_a_failed_migration_that_stays_takes_no_later_service_down():
    """On the next node, `web` would wait for it."""
    async with deployments(dns=PREPARED) as site:
        failed = await site.deploy(site.members[1], "exits 2", name="dns")
        assert "before_start of dns" in failed.stderr
        await trio.sleep(8)
        assert site.serving() == {"web": "good 1"}


@pytest.mark.release
async def test_retries_of_a_failed_push_do_not_displace_the_last_good_version(monkeypatch):
    monkeypatch.setattr("nefia.config.push.history.KEPT_VERSIONS", 2)
    monkeypatch.setattr("nefia.provisioning.push.collector.KEPT_VERSIONS", 2)
    async with deployments() as site:
        standby = site.members[1]
        for _ in range(3):
            assert (await site.deploy(standby, "exits 2", "--no-revert")).exit_code == 1
        assert (await site.config(standby, "rollback", "--yes")).exit_code == 0
        assert site.serving() == FIRST


@pytest.mark.release
async def test_the_dates_that_a_deployment_gives_its_files_decide_nothing():
    """`rsync -a` and `tar` keep the dates of the build, whose clock may be wrong."""
    async with deployments() as site:
        standby = site.members[1]
        os.utime(standby.directory / "dns.sh", (0, 2**32))
        assert (await site.deploy(standby, "exits 2")).exit_code == EXIT_REVERTED
        assert (await site.config(standby, "push", "--yes")).exit_code == EXIT_REVERTED
        for name in ("dns.sh", "web.sh"):
            os.utime(standby.directory / name, (0, 0))
        assert (await site.config(standby, "push", "--yes")).exit_code == 0


@pytest.mark.release
async def test_a_version_is_not_good_until_its_stopped_service_has_run():
    async with deployments() as site:
        leader, standby, _ = site.members
        await leader.ask("service_stop", name="web")
        pushed = await site.deploy(standby, "good 2")
        assert pushed.exit_code == 0
        assert "nefia service start web" in pushed.stderr
        await trio.sleep(2 * STEADY_SECONDS)
        assert await site.results(standby) == {1: "good", 2: "untried"}
        assert (await site.config(standby, "push", "--yes")).exit_code == 0

        await leader.ask("service_start", name="web")
        assert (await site.config(standby, "push", "--yes")).exit_code == 0
        assert await site.results(standby) == {1: "good", 2: "good"}


@pytest.mark.release
async def test_a_bad_start_goes_back_past_all_versions_that_have_never_run():
    async with deployments() as site:
        leader, standby, _ = site.members
        await leader.ask("service_stop", name="web")
        for script in ("exits 2", "exits 3"):
            assert (await site.deploy(standby, script)).exit_code == 0

        await leader.ask("service_start", name="web")
        await soon(lambda: site.serving() == FIRST)
        assert (await site.results(standby))[3] == "failed"


@pytest.mark.release
async def test_a_partly_tried_version_is_a_way_back_and_is_never_undone():
    async with deployments(web={"on_failure": "retry"}) as site:
        leader, standby, _ = site.members
        await leader.ask("service_stop", name="web")
        site.edit(standby, "web", "exits 2")
        pushed = await site.deploy(standby, "good 2", name="dns")
        assert pushed.exit_code == 0
        assert "nefia service start web" in pushed.stderr

        assert (await site.deploy(standby, "exits 3", name="dns")).exit_code == EXIT_REVERTED
        assert site.serving() == {"dns": "good 2"}

        assert (await site.deploy(standby, "good 5", name="dns")).exit_code == 0
        await leader.ask("service_start", name="web")
        await soon(lambda: "version_failed" in site.codes(leader))
        assert site.serving() == {"dns": "good 5"}
        results = await site.results(standby)
        assert results == {
            1: "good",
            2: "partly_tried",
            3: "failed",
            4: "partly_tried",
            5: "failed",
        }
