"""Commands and hooks that start containers are found, since nothing fences those."""

import shlex
from types import SimpleNamespace

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.config.kinds import missing_keys
from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.raft.leader_preference import FailedChecks
from nefia.services.checks.eligibility import EligibilityCheck
from tests.waiting import eventually


def command(line):
    return CommandConfig(name="app", run=tuple(shlex.split(line)))


@pytest.mark.parametrize(
    "line",
    [
        "docker run --rm shop",
        "/usr/bin/docker --context default container start -a shop",
        "docker compose -f /srv/shop/compose.yaml -p shop up",
        "docker-compose --file=compose.yaml up -d",
        "sh -c 'cd /srv/shop && exec docker compose up'",
        "systemd-run --wait docker restart shop",
        "nefia queue work -- docker run job",
        "podman run --rm shop",
    ],
)
def test_a_start_of_containers_is_named(line):
    [fault] = missing_keys([command(line)])
    assert str(fault).startswith("run of app starts containers, which are not")


@pytest.mark.parametrize(
    "line",
    [
        "docker ps",
        "docker logs -f run-1",
        "docker exec db pg_ctl start",
        "docker compose -f up.yaml down",
        "traefik --providers.docker start",
        "my-docker run",
    ],
)
def test_other_commands_are_not_named(line):
    assert missing_keys([command(line)]) == []


def test_the_script_of_a_hook_is_read_without_its_comments(tmp_path):
    script = tmp_path / "promote.sh"
    hook = HookConfig(name="shop", on_promote=(str(script),), on_demote=("docker", "stop", "shop"))
    script.write_text("#!/bin/sh\n# docker start shop\n")
    assert missing_keys([hook]) == []
    script.write_text("#!/bin/sh\ndocker compose \\\n  --file /srv/shop.yaml \\\n  up -d\n")
    assert [each.key for each in missing_keys([hook])] == ["on_promote"]


async def test_the_fault_lasts_until_a_reload_removes_the_command(nursery):
    own = SimpleNamespace(may_lead=True, reason="", failed=FailedChecks(), turns=0)
    members = SimpleNamespace(own=own, update=vars(own).update, node_id="n1", leader_id="n1")
    links = SimpleNamespace(changed=trio.Event(), is_known=True)
    health = SimpleNamespace(links=links, hold=str, obstacle=lambda _: "")
    check = EligibilityCheck(members, TrioNodeClock(), [command("docker run shop")], None, health)
    nursery.start_soon(check.run)

    def codes():
        return [each.code() for each in check.remarks()]

    await eventually(lambda: codes() == ["containers_not_fenced"])
    check.configure([], None)
    await eventually(lambda: codes() == [])


@pytest.mark.parametrize(
    ("service", "is_named"),
    [
        (command("sh -c 'systemctl --no-block start app; exec sleep infinity'"), True),
        (command("sh -c 'systemctl reload nginx; exec app'"), False),
        (HookConfig(name="a", on_promote=("systemctl", "start", "app")), True),
        (HookConfig(name="a", on_promote=("systemctl", "start", "app"), on_demote=("x",)), True),
        (HookConfig(name="a", on_promote=("systemd-run", "app")), True),
        (HookConfig(name="a", on_promote=("systemd-run", "--wait", "chattr", "+i", "/a")), False),
    ],
)
def test_a_unit_that_nothing_stops_is_named(service, is_named):
    assert [each.code() for each in missing_keys([service])] == ["unit_not_fenced"] * is_named
