"""What the guard gets to start and to stop. tests/trials/compose/test_files.py has real Docker."""

import json
import random
import subprocess
import zlib

import pytest
from attrs import evolve

from nefia.config.compose import checks
from nefia.config.compose.project import Part, Project
from nefia.config.schema.compose import ComposeConfig
from nefia.guard import ipc
from nefia.guard.commands import find_account
from nefia.guard.kinds.factory import plan_of, to_section
from nefia.services.compose.fenced import facts_of
from nefia.services.interface import Tenure

SHOP = ComposeConfig(name="shop", file="/srv/shop/compose.yaml")
WORKER = evolve(SHOP, finishes_jobs=True, stop_timeout=90.5)
ENVIRONMENT = Tenure("node-1", "cluster", 7, "a test").environment("leader")


def project_of(web: dict) -> Project:
    model = {"name": "shop", "services": {"web": web}}
    return Project("shop", (SHOP.file,), {"web": Part()}, {}, variables={"KEY": "k"}, model=model)


def start_of(service, web: dict, **environment: str) -> ipc.Start:
    facts = facts_of(service, project_of(web), "label", ENVIRONMENT | environment)
    account = find_account(None, None)
    return ipc.Start(1, to_section(service), ENVIRONMENT, project=facts, account=account)


def started_part(start: ipc.Start) -> dict:
    return json.loads(zlib.decompress(start.project.file))["services"]["web"]


def test_the_file_is_the_resolved_project_inside_its_slice():
    web = {
        "environment": {"PRICE": "$$5"},
        "labels": {"own": "label"},
        "profiles": ["active"],
        "label_file": ["/srv/shop/labels"],
        "depends_on": {"inactive": {"required": False}},
    }
    variables = {"NEFIA_TERM": "7", "NEFIA_NODE_ID": "node-1", "NEFIA_CLUSTER_ID": "cluster"}
    assert started_part(start_of(SHOP, web)) == {
        "cgroup_parent": "nefia_shop.slice",
        "environment": {"PRICE": "$$5", **variables},
        "labels": {"own": "label", "nefia.slice": "nefia_shop.slice", "nefia.start": "label"},
        "depends_on": {},
    }


def test_up_and_stop_read_that_file_alone():
    plan = plan_of(SHOP, start_of(SHOP, {}))
    for argv in (plan.main, plan.stop[-1].argv):
        files = [word for word in argv if "-file=" in word]
        assert files == ["--file=/run/nefia-units/nefia_shop.slice.yaml", "--env-file=/dev/null"]
    assert plan.environment == {"KEY": "k"}


@pytest.mark.parametrize(
    ("service", "stop", "grace"),
    [(SHOP, ("stop",), "3s"), (WORKER, ("stop", "--timeout=91"), "91s")],
)
def test_only_a_worker_has_its_whole_stop_timeout_also_at_a_shutdown(service, stop, grace):
    start = start_of(service, {"stop_grace_period": "3s"})
    assert plan_of(service, start).stop[-1].argv[-len(stop) :] == stop
    assert started_part(start)["stop_grace_period"] == grace


@pytest.mark.parametrize(("failures", "calls", "code"), [(0, 1, 0), (1, 2, 0), (2, 2, 1)])
def test_a_stop_that_fails_is_tried_once_more(tmp_path, failures, calls, code):
    docker = tmp_path / "docker"
    docker.write_text(f'#!/bin/sh\necho >> calls; [ "$(wc -l < calls)" -gt {failures} ]\n')
    docker.chmod(0o755)
    stop = plan_of(SHOP, start_of(SHOP, {})).stop[-1].argv
    done = subprocess.run(stop, cwd=tmp_path, env={"PATH": f"{tmp_path}:/usr/bin:/bin"})
    assert (len((tmp_path / "calls").read_text()), done.returncode) == (calls, code)


def test_at_a_shutdown_docker_stops_after_the_project():
    words = [word for step in plan_of(SHOP, start_of(SHOP, {})).start for word in step_words(step)]
    assert "--property=After=docker.service" in words


def step_words(step) -> tuple[str, ...]:
    return getattr(step, "argv", ())


def test_compose_expands_no_dollar_sign_in_what_nefia_adds():
    part = started_part(start_of(SHOP, {}, NEFIA_SOCKET="/run/$HOME/${x}/service.sock"))
    assert part["environment"]["NEFIA_SOCKET"] == "/run/$$HOME/$${x}/service.sock"
    [mount] = part["volumes"]
    assert mount["source"] == mount["target"] == "/run/$$HOME/$${x}"


def test_each_container_gets_the_socket_of_a_grant():
    part = started_part(start_of(SHOP, {}, NEFIA_SOCKET="/run/shop/service.sock"))
    assert part["environment"]["NEFIA_SOCKET"] == "/run/shop/service.sock"
    mount = {"type": "bind", "source": "/run/shop", "target": "/run/shop", "read_only": True}
    assert part["volumes"] == [mount]


def test_the_largest_project_that_passes_the_check_fits_the_guards_message():
    noise = random.Random(1).randbytes(checks.MAX_PROJECT_BYTES).hex()

    def web(size: int) -> dict:
        return {"command": [noise[:size]]}

    sizes = range(len(noise) * 3 // 4, 0, -4096)
    passing = next(it for it in sizes if not any(checks._too_large(WORKER, project_of(web(it)))))
    assert passing < sizes[0]
    assert len(ipc.encode(start_of(WORKER, web(passing)))) <= ipc.MAX_MESSAGE_BYTES
