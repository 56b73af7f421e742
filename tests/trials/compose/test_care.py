"""Routine care of a machine harms no project, and what cannot work is refused before a stop."""

import re

import pytest

from tests.lab.procedures import PUSH, status_of
from tests.trials.compose.machines import make_image
from tests.trials.compose.steps import deployed, only_project, settled
from tests.trials.programs.steps import MOVE_SECONDS, set_services
from tests.waiting import at_leisure

PROGRAMS = {
    "idle": "trap exit TERM; sleep 1d & wait",
    "work": """trap 'sleep 14; echo "ends on $NEFIA_NODE_ID" >> /shared/job; exit' TERM
        sleep 1d & wait""",
}
MIGRATES = """
services:
  migrate: {image: app, command: "true"}
  web:
    image: app
    command: idle
    depends_on: {migrate: {condition: service_completed_successfully}}
"""


@pytest.fixture(scope="module", autouse=True)
def images(site) -> None:
    make_image(site.machines, "app", PROGRAMS)
    make_image(site.machines, "slow", PROGRAMS, "HEALTHCHECK --interval=5m CMD true")


def project(keys: str = "", rest: str = "", image: str = "app") -> str:
    return f"services: {{web: {{image: {image}, command: idle, {keys}}}}}\n{rest}\n"


def ids(machine) -> list[str]:
    return machine.run("docker", "ps", "--quiet").stdout.split()


def codes(machine) -> set[str]:
    return {each["code"] for each in status_of(machine).get("faults", ())}


def test_a_prune_restarts_nothing(site):
    with deployed(site, "shop", MIGRATES, "check_interval: 300ms") as leader:
        before = ids(leader)
        leader.type("docker container prune --force && sleep 5")
        assert leader.containers("--all") == ["shop-web-1"]
        assert ids(settled(site, "shop")) == before


def test_what_could_not_start_is_refused_while_the_old_version_runs(site):
    first = site.machines[0]
    noise = first.run("sh", "-c", "head -c 90000 /dev/urandom | base64 -w0").stdout
    refused = {
        "since Docker waits one interval": project(image="slow"),
        "has volumes_from": project("volumes_from: [container:other]"),
        "accept_unfenced: true": project("volumes: ['/var/run/docker.sock:/d.sock:ro']"),
        "the log driver loki": project("logging: {driver: loki}"),
        "the device /dev/ttyACM7": project("devices: [/dev/ttyACM7]"),
        "can start at most 120": project(f"environment: {{NOISE: '{noise}'}}"),
        "keeps data in the volume certs": project("volumes: ['certs:/c:ro']", "volumes: {certs: }"),
    }
    with deployed(site, "wiki", project()) as leader:
        before = ids(leader)
        for said, text in refused.items():
            first.write("srv/wiki/compose.yaml", text)
            assert said in first.type(PUSH, fails=True)
        assert ids(leader) == before


def test_a_machine_without_an_external_network_is_not_ready(site):
    first = site.machines[0]
    text = project("networks: [proxy]", "networks: {proxy: {name: my-proxy, external: true}}")
    first.write("srv/blog/compose.yaml", text)
    set_services(
        first,
        only_project("blog"),
    )
    remedy = re.search(r"run (docker network create [\w-]+)", first.type(PUSH, fails=True))[1]
    for machine in site.machines:
        machine.type(remedy)
    with deployed(site, "blog", text) as leader:
        standby = site.others(leader)[0]
        standby.type("docker network prune --force")
        members = ("cluster", "members", "-o", "json")
        at_leisure(lambda: "needs the network my-proxy" in leader.ok(*members), "it is ineligible")
        standby.type(remedy)


def test_a_volume_that_exists_with_other_options_is_refused(site):
    def in_memory(key: str, size: str) -> str:
        options = f"{{type: tmpfs, device: tmpfs, o: size={size}}}"
        return project(f"volumes: ['{key}:/d']", f"volumes: {{{key}: {{driver_opts: {options}}}}}")

    first = site.machines[0]
    with deployed(site, "mail", in_memory("spool", "1m")):
        first.write("srv/mail/compose.yaml", in_memory("spool", "2m"))
        refusal = first.type(PUSH, fails=True)
        assert "give the volume a new name" in refusal
        assert "size=" not in refusal
        first.write("srv/mail/compose.yaml", in_memory("spool2", "2m"))
        first.type(PUSH)


def test_a_project_with_a_volume_in_data_runs_only_on_its_holder(site):
    holder = site.machines[0]
    text = project("volumes: ['rows:/rows']", "volumes: {rows: }")
    holder.write("srv/db/compose.yaml", text)
    service = "{name: db, kind: compose, file: /srv/db/compose.yaml, data: [rows]}"
    set_services(holder, f"services: [{service}]\n")
    assert "nefia data accept" in holder.type(PUSH, fails=True)
    holder.type("nefia data accept")
    holder.type(PUSH)
    at_leisure(lambda: ids(holder), "the holder runs it", MOVE_SECONDS)
    holder.type("docker exec db-web-1 touch /rows/first && nefia service restart db")
    at_leisure(lambda: holder.succeeds("docker exec db-web-1 ls /rows/first"), "it has its data")
    holder.type("nefia cluster transfer-leader", fails=True)
    assert not any(machine.containers() for machine in site.others(holder))

    holder.write("srv/db/compose.yaml", f"name: renamed\n{text}")
    assert "db has its data in" in holder.type(PUSH, fails=True)
    assert "db has its data in" in holder.type("nefia data accept", fails=True)
    holder.write("srv/db/compose.yaml", text)

    replaced = "services: [{name: next, kind: command, run: [sleep, infinity]}]\n"
    set_services(holder, replaced)
    assert "removal of db" in holder.type(PUSH, fails=True)
    for services in ("services: []\n", replaced, "services: []\n"):
        set_services(holder, services)
        holder.type(PUSH)


def test_a_reboot_lets_a_job_finish(site):
    text = "services: {worker: {image: app, command: work, volumes: ['/shared:/shared']}}"
    keys = "finishes_jobs: true, stop_timeout: 1m, accept_local_data: [/shared]"
    with deployed(site, "jobs", text, keys) as old:
        old.reboot()
        assert (old.shared / "job").read_text() == f"ends on {old}\n"
        assert settled(site, "jobs") is not old
