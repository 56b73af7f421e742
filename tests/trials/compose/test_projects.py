"""Projects other than the start page's: with local data, and with jobs to finish."""

import re

import pytest

from tests.lab.procedures import PUSH, edit, status_of
from tests.trials.compose.machines import make_image
from tests.trials.compose.steps import all_could_lead, deployed, only_project, settled
from tests.trials.programs.steps import MOVE_SECONDS, set_services
from tests.waiting import at_leisure

SLEEP = "trap exit TERM; sleep 1d & wait"
DATABASE = """
services:
  db:
    image: db
    command: store
    volumes: ["rows:/rows", "./uploads:/uploads", "/etc/hostname:/etc/machine:ro"]
    tmpfs: [/tmp]
volumes: {rows: {}}
"""
READS_FILES = """
services:
  web:
    image: db
    command: store
    environment: {GREETING: $GREETING}
    volumes: ["./www:/www:ro"]
    tmpfs: [/data]
    secrets: [token]
    stop_grace_period: 90s
secrets: {token: {file: ./token}}
"""
UNHEALTHY = """
services:
  web:
    image: db
    command: store
    tmpfs: [/data]
    stop_grace_period: 1s
    healthcheck: {test: exit 1, interval: 1s, retries: 1}
"""
WORK = """trap 'stopping=yes' TERM
until [ "$stopping" ]; do
    echo "begins on $NEFIA_NODE_ID" >> /shared/jobs
    sleep 4
    echo "ends on $NEFIA_NODE_ID" >> /shared/jobs
done"""
SAVING = """
services:
  slow:
    image: saving
    command: save 65 slow
    stop_grace_period: 3m
    volumes: [/shared:/shared]
  hasty:
    image: saving
    command: save 65 hasty
    stop_grace_period: 1s
    volumes: [/shared:/shared]
"""
WORKER = """
services:
  worker: {image: worker, command: work, volumes: ["/shared:/shared"], stop_grace_period: 1s}
"""


@pytest.fixture(scope="module", autouse=True)
def images(site) -> None:
    make_image(site.machines, "db", {"store": SLEEP}, "VOLUME /data")
    make_image(site.machines, "worker", {"work": WORK})


def test_local_data_is_refused_until_it_is_accepted_and_is_never_deleted(site):
    first = site.machines[0]
    first.write("srv/db/compose.yaml", DATABASE)
    set_services(first, "services: [{name: db, kind: compose, file: /srv/db/compose.yaml}]\n")
    for command in ("nefia config check", PUSH):
        refusal = first.type(command, fails=True)
        assert all(name in refusal for name in ("rows", "/srv/db/uploads", "db:/data")), refusal
        assert "/etc/hostname" not in refusal
    assert not any(machine.containers("--all") for machine in site.machines)

    service = "{name: db, kind: compose, file: /srv/db/compose.yaml, accept_local_data: []}"
    set_services(first, f"services: [{service}]\n")
    refusal = first.type(PUSH, fails=True)
    [advice] = re.findall(r"accept_local_data: \[.*?\]", refusal)
    with deployed(site, "db", DATABASE, advice) as leader:
        leader.type("docker exec db-db-1 touch /rows/first /data/first")
        before = leader.run("docker", "ps", "--quiet").stdout
        leader.type("nefia service restart db")
        at_leisure(lambda: leader.run("docker", "ps", "--quiet").stdout not in ("", before), "new")
        leader.type("docker exec db-db-1 ls /rows/first /data/first")
    assert len(list(leader.root.glob("var/lib/docker/volumes/*/_data/first"))) == 2


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("compose.yaml", 'services: {db: {image: db, environment: {KEY: "hunter2${secret"}}}'),
        (".env", 'KEY="hunter2'),
    ],
)
def test_an_error_of_compose_quotes_no_secret(site, file, text):
    first = site.machines[0]
    first.write("srv/typo/compose.yaml", "services: {db: {image: db}}")
    first.write(f"srv/typo/{file}", text)
    set_services(
        first,
        only_project("typo"),
    )
    refusal = first.type("nefia config check", fails=True)
    assert "docker compose refuses /srv/typo/compose.yaml" in refusal
    assert "hunter2" not in refusal


def test_what_only_one_machine_has_is_named_before_any_failover(site):
    first = site.machines[0]
    first.write("srv/site/compose.yaml", READS_FILES)
    first.write("srv/site/www/index.html", "hello")
    first.write("srv/site/token", "hunter2")
    set_services(
        first,
        only_project("site"),
    )
    assert "uses GREETING without a value" in first.type("nefia config check", fails=True)
    first.write("srv/site/.env", "GREETING=\n")
    assert "are killed after" not in first.type("nefia config check")  # It gets its 90 s.
    refusal = first.type(PUSH, fails=True)
    assert "site mounts /srv/site/www, which this machine lacks" in refusal
    assert "/srv/site/token" not in refusal.partition("error:")[2]  # The push copies a secret.

    with deployed(site, "site", READS_FILES, "files: [/srv/site]") as old:
        old.type("nefia cluster transfer-leader")
        assert settled(site, "site").type("docker exec site-web-1 cat /www/index.html") == "hello"


def test_a_switchover_waits_for_a_containers_job(site):
    jobs = site.machines[0].shared / "jobs"
    keys = "finishes_jobs: true, stop_timeout: 30s, accept_local_data: [/shared]"
    with deployed(site, "worker", WORKER, keys) as old:
        at_leisure(jobs.exists, "a job begins")
        old.type("nefia cluster transfer-leader")
        new = settled(site, "worker")
        at_leisure(lambda: f"begins on {new}" in jobs.read_text(), "the next leader works")
        before, _, _ = jobs.read_text().partition(f"begins on {new}")
    assert before.count(f"begins on {old}") == before.count(f"ends on {old}") > 0


def test_a_container_that_is_unhealthy_from_its_start_is_named(site):
    site.machines[0].write("srv/sick/compose.yaml", UNHEALTHY)
    leader = site.healthy()
    try:
        first = site.machines[0]
        services = only_project("sick")
        at_leisure(lambda: all_could_lead(site), "all machines could lead", MOVE_SECONDS)
        set_services(first, services)
        first.type(f"{PUSH} >/dev/null 2>&1 &")  # It waits for the end of the start.
        said = f"pending: service sick is down (starting on {leader}): sick-web-1 is unhealthy"
        at_leisure(lambda: said in leader.cli("status").stderr, "it is named", MOVE_SECONDS)
        assert "not ready yet: sick-web-1 is unhealthy" in leader.ok("service", "list")
    finally:
        set_services(site.machines[0], "services: []\n")
        site.machines[0].type(PUSH)


def test_a_bad_tag_in_the_compose_file_undoes_itself(site):
    first = site.machines[0]
    make_image(site.machines, "blog:1", {"serve": SLEEP})
    make_image(site.machines, "blog:2", {"serve": "sleep 2; exit 3"})
    text = "services: {web: {image: 'blog:1', command: serve, restart: always}}"
    with deployed(site, "blog", text) as leader:
        edit(first, "blog:1", "blog:2", "srv/blog/compose.yaml")
        assert "error: reverted: " in first.type(PUSH, fails=True)
        assert settled(site, "blog") is leader
        assert leader.run("docker", "ps", "--format={{.Image}}").stdout == "blog:1\n"
        for machine in site.machines:
            assert (machine.root / "srv/blog/compose.yaml").read_text() == text


def test_limits_that_compose_cannot_read_back_are_in_force(site):
    limits = "ulimits: {core: 0, nofile: {soft: 512, hard: 1024}}, memswap_limit: -1"
    make_image(site.machines, "limited", {"idle": SLEEP})
    text = f"services: {{web: {{image: limited, command: idle, {limits}}}}}"
    with deployed(site, "limited", text) as leader:
        assert leader.type("docker exec limited-web-1 sh -c 'ulimit -Hc'") == "0\n"


def test_a_database_gets_its_grace_period_and_a_kill_is_a_fault(site):
    save = "trap 'sleep $1; echo saved > /shared/$2; exit' TERM; sleep 1d & wait"
    make_image(site.machines, "saving", {"save": save})
    with deployed(site, "saving", SAVING, "accept_local_data: [/shared]") as leader:
        leader.run("nefia", "service", "stop", "saving", seconds=240)
        assert (leader.shared / "slow").exists()
        [fault] = status_of(leader)["faults"]
        assert fault["code"] == "stop_failed"
        assert "hasty" in fault["data"]["error"]
        assert "slow" not in fault["data"]["error"]
