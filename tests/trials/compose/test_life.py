"""The start page's project, from its first push to its removal. Each test follows the last."""

import re

import pytest

from tests.lab import faults
from tests.lab.network import VIRTUAL_IP
from tests.lab.procedures import PUSH, status_of
from tests.manual.pages import commands, section
from tests.trials.compose.machines import make_image
from tests.trials.compose.steps import all_could_lead, fetched, has_processes, settled
from tests.trials.programs.steps import MOVE_SECONDS, set_services
from tests.waiting import at_leisure

PAGE = "docs/start/compose.md"
COMPOSE_YAML, SERVICES, FIRST_COMMANDS = section(PAGE, "Run it")
[DEPLOYING] = section(PAGE, "Deploy a new version")
[GRANTED] = section("docs/guides/compose.md", "Use the key-value store")
FILE = "srv/shop/compose.yaml"
RETAG, PUSH_COPY, ROLLBACK = (command for command, _ in commands(DEPLOYING))
SECRET = "Zq7Xw9Kp2Vb5"
UNTIL_STOPPED = "trap 'echo {0} stops; exit' TERM; {1} & wait"


def shop(version: str) -> dict[str, str]:
    """Return the programs of the reader's own image."""
    return {
        "migrate": f'echo "migrated to {version} in term $NEFIA_TERM"',
        "serve": f"echo {version} > /www/index.html; "
        + UNTIL_STOPPED.format("web", "httpd -f -h /www"),
        "work": 'echo "the key is $KEY"; ' + UNTIL_STOPPED.format("worker", "sleep 1d"),
    }


@pytest.fixture(scope="module")
def client(site):
    return site.add_host(100)


def serves(client, version: str) -> None:
    at_leisure(lambda: fetched(client, VIRTUAL_IP) == version, f"{version} answers", MOVE_SECONDS)


def typed(machine, command: str, **options) -> str:
    """Only the confirmation is given in advance."""
    asks = re.match("nefia config (push|rollback)", command)
    return machine.type(re.sub(r"\s*#.*", "", command) + (" --yes" if asks else ""), **options)


def deploy(machine, image: str, **options) -> str:
    typed(machine, RETAG.replace("shop:2", image))
    return typed(machine, PUSH_COPY, **options)


def codes(machine) -> set[str]:
    return {each["code"] for each in status_of(machine).get("remarks", ())}


def test_the_first_push(site, client):
    first, second, third = site.machines
    make_image(site.machines, "shop:1", shop("version 1"))
    for machine in (first, second):
        machine.write(FILE, COMPOSE_YAML.text)
    second.type("cd /srv/shop && docker compose up --detach")  # From before nefia.
    third.type("docker run --detach --name=neighbour --restart=always shop:1 work")

    set_services(first, SERVICES.text)
    check, pushing, logs, transfer = (command for command, _ in commands(FIRST_COMMANDS))
    assert "is correct" in typed(first, check)
    typed(first, pushing)
    serves(client, "version 1")
    old = settled(site, "shop")
    migrated = f"migrate-1  | migrated to version 1 in term {old.status()['term']}"
    assert migrated in typed(first, logs).splitlines()
    for standby in site.others(old):
        at_leisure(lambda it=standby: not set(it.containers()) - {"neighbour"}, "strays stop")

    typed(first, transfer)
    serves(client, "version 1")
    new = settled(site, "shop")
    assert new is not old
    assert fetched(client, old.ip) == ""
    said = typed(first, logs)
    assert said.index("web stops") < said.index(f"shop moves from {old} to {new}")
    assert "neighbour" in third.containers()


def test_a_deployment_needs_its_image_everywhere(site, client):
    first, second, third = site.machines
    make_image([first, second], "shop:2", shop("version 2"))
    refusal = deploy(first, "shop:2", fails=True)
    assert f"{third}" in refusal
    assert refusal.count("run docker pull shop:2") == 1
    assert fetched(client, VIRTUAL_IP) == "version 1"
    assert (first.root / FILE).read_text() == COMPOSE_YAML.text

    third.run("docker", "load", "--input=/shared/image.tar")
    typed(first, PUSH_COPY)
    serves(client, "version 2")


def test_a_bad_deployment_with_a_new_secret_is_rolled_back(site, client):
    first = site.machines[0]
    broken = shop("version 3") | {"migrate": 'echo "error: no table for $KEY"; exit 3'}
    make_image(site.machines, "shop:3", broken)
    first.write("srv/shop/.env", f"KEY={SECRET}\n")
    override = 'services: {migrate: {environment: {KEY: "${KEY}"}}}\n'
    first.write("srv/shop/compose.override.yaml", override)
    failure = deploy(first, "shop:3", fails=True)
    assert SECRET not in failure
    assert re.search(r"shop-migrate-1 has exited with code 3.* no table for \$\{KEY\}", failure)
    assert "no table for ${KEY}" in first.ok("service", "logs", "shop")

    typed(first, ROLLBACK)
    serves(client, "version 2")
    for machine in site.machines:
        assert not (machine.root / "srv/shop/compose.override.yaml").exists()
        assert SECRET not in machine.log_text


def test_a_version_that_crashes_after_a_moment_undoes_itself(site, client):
    first = site.machines[0]
    make_image(site.machines, "shop:4", shop("version 4") | {"work": "sleep 2; exit 3"})
    failure = deploy(first, "shop:4", fails=True)
    assert re.search("error: reverted: .*shop-worker-1 .* with code 3", failure)
    serves(client, "version 2")
    for machine in site.machines:
        assert "shop:4" not in (machine.root / FILE).read_text()


def test_a_crashed_container_is_dockers_to_restart_and_a_stopped_one_nefias(site, client):
    leader = settled(site, "shop")
    ids = leader.run("docker", "ps", "--quiet").stdout
    leader.type("docker exec --detach shop-worker-1 killall sleep")  # It may die with the rest.
    restarts = ("docker", "inspect", "--format={{.RestartCount}} {{.State.Status}}")
    at_leisure(lambda: leader.run(*restarts, "shop-worker-1").stdout == "1 running\n", "restart")
    assert settled(site, "shop").run("docker", "ps", "--quiet").stdout == ids

    leader.type("docker stop shop-worker-1")
    at_leisure(lambda: "shop-worker-1 has exited with code" in leader.log_text, "it is noticed")
    at_leisure(lambda: "shop-worker-1" in settled(site, "shop").containers(), "it runs again")


def test_a_restart_of_docker_is_like_a_crash(site, client):
    settled(site, "shop").type("systemctl restart docker")
    serves(client, "version 2")
    settled(site, "shop")


def test_containers_that_somebody_starts_by_hand(site, client):
    standby = site.others(settled(site, "shop"))[0]
    standby.type("cd /srv/shop && docker compose run --detach --no-deps --name=by-hand worker")
    at_leisure(lambda: "one_off_container_runs" in codes(standby), "there is a notice")

    standby.type("cd /srv/shop && docker compose up --detach || true")
    at_leisure(lambda: "stray_container_stopped" in standby.log_text, "a stray is stopped")
    at_leisure(lambda: set(standby.containers()) <= {"by-hand", "neighbour"}, "all strays stop")
    assert "by-hand" in standby.containers()
    standby.type("docker rm --force by-hand")


def test_one_tag_with_two_images_is_drift(site):
    leader = settled(site, "shop")
    standby = site.others(leader)[0]
    standby.type("docker tag shop:2 kept && docker tag shop:1 shop:2")
    drift = f"of {standby} differs from leader {leader}: the image shop:2 for "
    at_leisure(lambda: drift in status_of(leader).get("warning", ""), "status warns")

    standby.type("docker rmi shop:2")
    lack = "needs the image shop:2"
    at_leisure(lambda: lack in leader.ok("cluster", "members", "-o", "json"), "it is ineligible")
    standby.type("docker tag kept shop:2")


def test_a_container_keeps_its_progress_in_the_store(site, client):
    """The image gets nefia from the machine's /usr, in place of a package index."""
    first = site.machines[0]
    address = SERVICES.text.partition("  - name: shop")[0]
    set_services(first, GRANTED.text.replace("services:\n", address))
    work = "/usr/bin/nefia kv put importer/term $NEFIA_TERM; " + UNTIL_STOPPED.format(
        "", "sleep 1d"
    )
    make_image(site.machines, "shop:4", shop("version 4") | {"work": work})
    mounts = '["/usr:/usr:ro", "/usr/lib:/lib:ro", "/usr/lib64:/lib64:ro"]'
    first.write("srv/shop/compose.override.yaml", f"services: {{worker: {{volumes: {mounts}}}}}")
    deploy(first, "shop:4")
    leader = settled(site, "shop")
    term = leader.status()["term"]
    at_leisure(lambda: first.cli("kv", "get", "importer/term").stdout == str(term), "it writes")
    stale = f"docker exec -e NEFIA_TERM={term - 1} shop-worker-1 /usr/bin/nefia kv put importer/a b"
    assert "lease_lost" in leader.type(stale, fails=True)


def test_each_machine_reboots(site, client):
    for machine in site.machines:
        settled(site, "shop")
        machine.reboot()
        serves(client, "version 4")
    with faults.power_loss(old := settled(site, "shop")):
        serves(client, "version 4")
    assert settled(site, "shop") is not old
    assert not has_processes(old, "shop")


def test_its_removal_leaves_no_gate_and_starts_no_copy(site, client):
    first = site.machines[0]
    images = first.run("docker", "images", "--quiet").stdout
    set_services(first, "services: []\n")
    first.type(PUSH)
    for machine in site.machines:
        gate = machine.root / "etc/systemd/system/nefia_shop.slice"
        at_leisure(lambda it=gate: not it.exists(), "the gate is gone")
        machine.type("systemctl restart docker")
        assert set(machine.containers()) <= {"neighbour"}
    assert site.machines[2].containers() == ["neighbour"]
    assert first.run("docker", "images", "--quiet").stdout == images

    first.type("cd /srv/shop && docker compose up --detach --wait web")
    assert fetched(client, first.ip) == "version 4"


def test_removing_nefia_from_the_leader_leaves_no_gate_either(site):
    set_services(site.machines[0], SERVICES.text)
    at_leisure(lambda: all_could_lead(site), "all could lead")
    site.machines[0].type(PUSH)
    leader = settled(site, "shop")
    for standby in site.others(leader):
        standby.type("systemctl stop nefia-guard nefia")
    leader.type("apt-get remove --yes nefia")
    assert not (leader.root / "etc/systemd/system/nefia_shop.slice").exists()
    leader.type("systemctl restart docker")
    assert set(leader.containers()) <= {"neighbour"}
