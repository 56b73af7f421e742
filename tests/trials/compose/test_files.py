"""A project runs as it was checked, and all that Compose reads goes with it to each machine."""

import re

import pytest

from tests.lab.procedures import PUSH, edit, status_of
from tests.trials.compose.machines import make_image
from tests.trials.compose.steps import push, settled
from tests.waiting import at_leisure

SERVICES = (
    "services: [{name: shop, kind: compose, accept_local_data: [], file: /srv/shop/compose.yaml}]\n"
)
PROJECT = """
include: [parts/cache.yaml]
services:
  web:
    extends: {file: /etc/shop/base.yaml, service: base}
    hostname: ${NEFIA_NODE_ID}
    env_file: ["${STAGE}.env", {path: local.env, required: false}]
    environment: {PRICE: "$$5 \\x85 \\u00e9", TERM_OF_FILE: "${NEFIA_TERM}"}
    volumes: ["${PWD}/conf:/conf:ro"]
    secrets: [token, key]
    configs: [{source: motto, target: /motto}]
    depends_on:
      debug: {condition: service_started, required: false}
      mail: {condition: service_started}
      migrate: {condition: service_completed_successfully}
  migrate: {image: shop, command: sleep 0}
  debug: {image: absent, profiles: [debug]}
  mail: {image: shop, command: serve, profiles: [mail]}
secrets:
  token: {file: ./token}
  key: {environment: KEY}
configs:
  motto: {content: "costs $$5"}
"""
FILES = {
    "srv/shop/compose.yaml": PROJECT,
    "srv/shop/.env": "STAGE=live\nKEY=Nj8Rt4Ym6Hg3\nCOMPOSE_PROFILES=mail\n",
    "srv/shop/live.env": "PASSWORD='first$word'\n",
    "srv/shop/local.env": "DEBUG=1\n",
    "srv/shop/token": "Zq7Xw9Kp2Vb5\n",
    "srv/shop/parts/cache.yaml": "services: {cache: {image: shop, command: serve}}\n",
    "etc/shop/base.yaml": "services: {base: {image: shop, command: serve, env_file: base.env}}\n",
    "etc/shop/base.env": "REGION=north\n",
}
SERVE = "trap 'sleep 1; echo stops in order; exit' TERM; cat /run/secrets/token; sleep 1d & wait"


@pytest.fixture(scope="module", autouse=True)
def pushed(site) -> None:
    make_image(site.machines, "shop", {"serve": SERVE})
    for path, text in FILES.items():
        site.machines[0].write(path, text)
    for machine in site.machines:
        machine.write("srv/shop/conf/nginx.conf", "listen 80;")
    push(site, SERVICES)


def in_web(site, line: str) -> str:
    leader = settled(site, "shop")
    return leader.run("docker", "exec", "shop-web-1", "sh", "-c", line).stdout.strip()


def test_each_machine_runs_what_the_files_say(site):
    settled(site, "shop").type("nefia cluster transfer-leader --to node-2 || true")
    leader = settled(site, "shop")
    assert leader is site.machines[1]
    assert leader.containers() == ["shop-cache-1", "shop-mail-1", "shop-web-1"]
    assert in_web(site, "hostname") == leader.node_id
    assert in_web(site, "echo $TERM_OF_FILE") == str(leader.status()["term"])
    assert in_web(site, "echo $PASSWORD $REGION $DEBUG") == "first$word north 1"
    assert in_web(site, "echo $PRICE") == "$5 \x85 é"
    assert in_web(site, "cat /conf/nginx.conf") == "listen 80;"
    assert in_web(site, "cat /motto") == "costs $5"
    assert in_web(site, "cat /run/secrets/token /run/secrets/key") == "Zq7Xw9Kp2Vb5\nNj8Rt4Ym6Hg3"
    assert re.search(r"web-1 +\| \$\{token\}", leader.ok("service", "logs", "shop"))
    assert "Zq7Xw9" not in leader.ok("service", "logs", "shop")


def test_a_new_password_is_pushed_in_secret_and_rolled_back(site):
    first = site.machines[0]
    edit(first, "first", "second", "srv/shop/live.env")
    (first.root / "srv/shop/local.env").unlink()
    said = first.type(PUSH)
    assert "live.env: changed (content hidden)" in said
    assert "local.env: removed" in said
    assert in_web(site, "echo $PASSWORD $DEBUG") == "second$word"

    first.type("nefia config rollback --yes")
    assert in_web(site, "echo $PASSWORD $DEBUG") == "first$word 1"


def test_an_edit_of_an_included_file_on_a_standby_is_drift(site):
    leader = settled(site, "shop")
    standby = site.machines[2]
    edit(standby, "north", "south", "etc/shop/base.env")
    at_leisure(lambda: "/etc/shop/base.env" in status_of(leader).get("warning", ""), "it warns")
    edit(standby, "south", "north", "etc/shop/base.env")


def test_a_mounted_file_is_compared_and_not_copied(site):
    first = site.machines[0]
    edit(first, "80", "81", "srv/shop/conf/nginx.conf")
    assert "/srv/shop/conf" in first.type(PUSH, fails=True)
    edit(first, "81", "80", "srv/shop/conf/nginx.conf")


def test_a_backup_has_the_files(site):
    site.machines[0].type("umask 077; echo three words will not do here > /root/words")
    said = site.machines[0].type("nefia backup --passphrase-file /root/words /root/shop.backup")
    assert all(f"/{path}\n" in said for path in FILES)
    assert "does not have" not in said


def test_a_stop_is_graceful_without_the_files_and_without_a_container(site):
    """Given no file, Compose before 2.27 stops nothing if a dependency has no container."""
    leader = settled(site, "shop")
    leader.type("mv /srv/shop /srv/away")
    leader.type("docker rm shop-migrate-1 && nefia service stop shop")
    for container in ("shop-web-1", "shop-cache-1"):
        assert "stops in order" in leader.type(f"docker logs {container}")
    # If `stop` fails, `up` may still end the containers in order, so only the log tells.
    assert "could not find" not in leader.ok("service", "logs", "shop")
    assert not list(leader.root.glob("run/nefia-units/*.yaml"))
