"""Follows docs/start/containers.md on three machines with real Docker, and no registry."""

import re
import shutil
import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import closing

import pytest

import nefia
from nefia.tls.tunnel_keys import public_key_of
from tests.alerts import proxy
from tests.alerts.servers import WebServer, tls_of
from tests.hub.wg_easy import data
from tests.lab import first_hub
from tests.lab.company import CA_IP, NAME, SERVER, Company
from tests.lab.hosts import needs
from tests.lab.machines.container import INSIDE
from tests.lab.machines.docker import DockerMachine
from tests.lab.procedures import VIRTUAL_IP, status_of
from tests.lab.sniffer import Sniffer
from tests.manual.pages import blocks, program, prose
from tests.releases import RELEASES
from tests.services.reactor.certificates import certified
from tests.trials import containers as page
from tests.trials import nightly_backup
from tests.trials.busy_hosts import Surroundings
from tests.trials.containers import (
    company_of,
    go_through,
    patiently,
    set_up_hub,
    settled,
    standby_of,
    trust_pebble,
)
from tests.trials.docker_hub import OTHER_IMAGE, Image, built, load, reboot, start_on_busy_hosts
from tests.trials.host_record import Phase

pytestmark = [pytest.mark.machines, needs("mmdebstrap", "pebble", "curl")]

ADD_ALERTS = "docker exec -i nefia nefia alerts add"
WG_EASY_PAGE = "docs/start/from-wg-easy.md"
WG_EASY = (
    "docker run -d --name wg-easy --restart unless-stopped --publish 51820:51820/udp "
    "--volume /root/.wg-easy:/etc/wireguard --cap-add NET_ADMIN --device /dev/net/tun "
    f"--sysctl net.ipv4.ip_forward=1 --env PORT=51821 {OTHER_IMAGE} "
    "sh -c 'wg-quick up wg0 && exec sleep infinity'"
)
"""A stand-in: wg-easy's data, published port and NAT, without its web pages."""
WG_EASY_FILE = """
[Interface]
PrivateKey = {key}
Address = 10.8.0.1/24
ListenPort = 51820
PostUp = iptables -t nat -A POSTROUTING -s 10.8.0.0/24 -o eth0 -j MASQUERADE

[Peer]
PublicKey = {client.public_key}
PresharedKey = {client.preshared_key}
AllowedIPs = {client.address}/32
"""
INGRESS = (
    "-N CNI-HOSTPORT-DNAT",
    "-A CNI-HOSTPORT-DNAT -p tcp -m multiport --dports 80,443 -j DNAT --to-destination 10.42.0.7",
    "-A PREROUTING -m addrtype --dst-type LOCAL -j CNI-HOSTPORT-DNAT",
)
"""An imitation of what k3s adds for its ingress."""


@pytest.fixture(scope="module")
def image() -> Iterator[Image]:
    with built() as image:
        yield image


@pytest.fixture(scope="module")
def old_image(release: str) -> Iterator[Image]:
    with built(release) as image:
        yield image


@pytest.fixture
def company() -> Iterator[Company]:
    with company_of(DockerMachine) as company:
        yield company


def dialogue_of(image: Image) -> str:
    """Return the questions of its `nefia setup` with the answers, from its own manual."""
    texts = re.findall(r"(?s)```text\n(.*?)```", (image.checkout / first_hub.PAGE).read_text())
    [shown] = [each for each in texts if "[Y/n]" in each]
    return shown


# The operator's work.


def use_commands(company: Company) -> None:
    """The commands whose files or advice differ in a container."""
    node = settled(company)
    limits = node.type(f"{INSIDE} sh -c 'grep files /proc/$(cat /run/*.pid)/limits'")
    assert re.search(r"8192 +8192", limits)
    node.type(f"{INSIDE} nefia tunnel add phone --output phone.conf")
    assert (node.volume / "phone.conf").exists()
    node.type(f"{INSIDE} nefia tunnel remove phone")
    refused = node.type(f"{INSIDE} nefia snapshot save /var/backups/state", fails=True)
    assert "read-only" in refused
    page.try_tunnel_test(standby_of(company))


def add_alerts(company: Company) -> WebServer:
    chat = company.server.call(company.site.add, WebServer(SERVER))
    settled(company).type(f"echo {chat.chat_url} | {ADD_ALERTS}")
    assert chat.posts, "no test message has arrived"
    chat.posts.clear()
    return chat


def lose_port_to_ingress(company: Company) -> None:
    leader = settled(company)
    standby = standby_of(company)
    for node, words in ((standby, "TCP port 443"), (leader, "port_diverted")):
        for rule in INGRESS:
            node.type(f"iptables -t nat {rule}")
        patiently(lambda n=node, w=words: w in str(status_of(n)), "status warns")
        node.type(page.CHECK, fails=True)
    assert status_of(leader)["is_leader"]
    assert company.answers()
    for node in (standby, leader):
        node.type(f"iptables -t nat {INGRESS[-1].replace('-A', '-D')}")
        node.type("iptables -t nat -F CNI-HOSTPORT-DNAT; iptables -t nat -X CNI-HOSTPORT-DNAT")
    settled(company)


def back_up(node: DockerMachine) -> None:
    key = node.checkout / "backup.key"
    subprocess.run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key), check=True)
    key.with_suffix(".key.pub").rename(key.with_suffix(".pub"))
    node.type(page.BACK_UP)
    node.type("mv nefia-*.age nefia.age")


def recover(company: Company) -> None:
    """Two machines are lost, and compose.yaml names an image that the third does not have."""
    survivor, *lost = company.site.machines
    for node in lost:
        node.switch_off()
    patiently(lambda: not company.answers(), "the hub has stopped")
    text = (file := survivor.checkout / "compose.yaml").read_text()
    file.write_text(text.replace(nefia.__version__, "99"))
    for command in page.RECOVER:
        survivor.type(command)
    file.write_text(text)
    patiently(company.answers, "the laptop reaches the server again")


def remove(around: Surroundings, node: DockerMachine) -> None:
    for command in page.REMOVE:
        node.type(command)
    assert (
        "nefia" not in node.run("sh", "-c", "docker ps -a; docker images; docker volume ls").stdout
    )
    around.check("the removal", Phase.REMOVED)


def restore(company: Company, node: DockerMachine, image: Image) -> None:
    assert not company.answers()
    load(image, node)
    page.start(node)
    node.type("sha256sum <nefia.age | cut -c-64 >nefia.sha256")
    for command in page.RESTORE:
        node.type(command)
    assert not node.succeeds(f"{INSIDE} test -e /tmp/backup.key")
    patiently(company.answers, "the laptop reaches the server again")


# The scenarios.


def test_a_hubs_life_leaves_busy_hosts_as_they_were(company: Company, image, timeouts):
    """From nothing to a laptop, through failures and disasters, and back to nothing."""
    first = company.site.machines[0]
    around = start_on_busy_hosts(company.site, image)
    set_up_hub(company, timeouts)
    around.check("the set-up")
    use_commands(company)
    chat = add_alerts(company)
    sniffer = Sniffer(company.router, [VIRTUAL_IP])
    for event in (page.kill, reboot):
        go_through(company, sniffer, event)
        around.check(f"the {event.__name__}")
    back_up(first)
    lose_port_to_ingress(company)
    assert chat.posts, "nobody was told of the failures"
    recover(company)
    around.check("the recovery")
    company.site.observer.check()  # The history is about to be deleted.
    with company.client.away(because="nefia is removed"):
        remove(around, first)
        restore(company, first, image)
    around.check("the restore")
    remove(around, first)
    reboot(company, first, has_successor=False)
    around.check("the last reboot", Phase.REBOOTED)


@needs("sshd", "tinyproxy")
def test_a_nightly_backup_is_missed_if_it_fails_and_restores_the_hub(
    company: Company, image, timeouts
):
    """The alert needs a proxy and a private CA. The machines have no timers."""
    first, second, _ = company.site.machines
    load(image, *company.site.machines)
    store = nightly_backup.Store(company)
    private = certified(company.site.directory / "private", SERVER, strict=False)
    cloud = company.server.call(company.site.add, WebServer(SERVER, tls_of(private)))
    proxy.start_proxy(company, cloud.port)
    for node in company.site.machines:
        shutil.copy(private.ca, node.root / "usr/local/share/ca-certificates/office.crt")
        node.run("update-ca-certificates")
        override = program(proxy.PAGE, "compose.override.yaml")
        override = override.replace("localhost", f"localhost,{CA_IP}")
        (node.checkout / "compose.override.yaml").write_text(override)
        page.start(node)
        store.equip(node, has_container=True)
    set_up_hub(company, timeouts)
    first.type(f"echo {cloud.chat_url} | {ADD_ALERTS}")
    first.type(f"echo {cloud.ping_url} | {ADD_ALERTS} --heartbeat")
    assert len(cloud.posts) == 3

    if settled(company) is first:
        first.type(f"{INSIDE} nefia cluster transfer-leader --to {second}")
    assert settled(company) is not first
    for node in company.site.machines:
        node.type(nightly_backup.SCRIPT)
    assert nightly_backup.recorded(second, INSIDE) == [("node-1", [])]
    store.lose_disk()
    first.type(nightly_backup.SCRIPT, fails=True)
    assert nightly_backup.recorded(second, INSIDE).count(("node-1", [])) == 1
    second.type(f"{INSIDE} {nightly_backup.SET_AGE.replace('26h', '20s')}")
    patiently(lambda: "backup_overdue" in cloud.posts[-1].replace("\\", ""), "an alert")
    store.repair()

    company.site.observer.check()  # The history is about to be deleted.
    company.client.leave(because="all nodes are deleted")
    ca_key = (first.volume / "config/cluster-ca-key.pem").read_bytes()
    for node in company.site.machines:
        node.type("docker compose down --volumes")
    [file] = store.files()
    shutil.copy(file, first.checkout / "nefia.age")
    shutil.copy(store.key, first.checkout / "backup.key")
    restore(company, first, image)
    assert (first.volume / "config/cluster-ca-key.pem").read_bytes() == ca_key


@pytest.mark.parametrize("release", RELEASES[-1:], scope="module")
def test_an_upgrade_loses_no_connection(company: Company, old_image, image, timeouts):
    def upgrade(company: Company, leader: DockerMachine) -> None:
        load(image, *company.site.machines)
        page.replace_containers(company, leader, nefia.__version__)

    around = start_on_busy_hosts(company.site, old_image, own_tunnel="admin")
    set_up_hub(company, timeouts, dialogue_of(old_image))
    sniffer = Sniffer(company.router, [VIRTUAL_IP])
    for event in (upgrade, reboot):
        go_through(company, sniffer, event)
        around.check(f"the {event.__name__}", tunnel="wg0")


def test_the_check_of_hosts_finds_harm(image):
    """As 0.5.0 did, the test deletes the machine's own wg0, and ends Docker's firewall."""
    with company_of(DockerMachine, count=1) as company:
        [node] = company.site.machines
        around = start_on_busy_hosts(company.site, image)
        around.check("the start")

        node.type("ip link delete wg0")
        found = around.violations("wg1")
        assert "node-1: the way from the administrator into wg0 has closed" in found

        node.type("nft flush ruleset")
        found = around.violations("wg1")
        assert "node-1: the way from a neighbour to a container has opened" in found


@needs("conntrack")
def test_a_device_of_wg_easy_keeps_its_file(company: Company, image, timeouts):
    """A stand-in for wg-easy carries the laptop's traffic on the first machine, and then nefia."""
    first = company.site.machines[0]
    load(image, *company.site.machines)
    client = data.Client(2)
    (files := first.root / "root/.wg-easy").mkdir(0o700)
    with closing(sqlite3.connect(data.write_15(files, [client]))) as db, db:
        change = "UPDATE user_configs_table SET host = ?, port = 51820, default_allowed_ips = ?"
        db.execute(change, [NAME, f'["{SERVER}/32"]'])
    (files / "env").unlink()
    (files / "wg0.conf").write_text(WG_EASY_FILE.format(key=data.HUB_KEY, client=client))
    first.type(WG_EASY)
    rule = "type nat hook prerouting priority -150; iifname wan udp dport 51820 dnat to 10.99.0.1"
    company.router.run("nft", f"table ip old {{ chain inbound {{ {rule}; }}\n}}")
    text = client.file(15).replace(f"{data.HOST}:{data.PORT}", f"{NAME}:51820")
    company.connect(text.replace("10.50.0.0/24", SERVER))

    copy, setup, clear_states, *_ = (block.text.strip() for block in blocks(WG_EASY_PAGE))
    bring_in, delete = re.findall(r"`(docker \w+ [^`]*(?:nefia:|rm -r)[^`]*)`", prose(WG_EASY_PAGE))
    for node in company.site.machines:
        node.type(f"{page.PREPARE} --ipv6")
        page.start(node)
    for command in (*copy.splitlines()[:-1], bring_in):
        first.type(command)
    trust_pebble(company, first)
    setup = f"{INSIDE} {setup} --virtual-ip {VIRTUAL_IP} --acme {company.ca_options} --yes"
    assert company.answers()
    with company.client.away(because="the router still forwards to wg-easy"):
        first.type("docker stop wg-easy")
        told = first.type(setup)
        first.type(delete)
        company.router.run("nft", "delete table ip old")
        company.router.run(*clear_states.split(), check=False)
    patiently(company.answers, "the unchanged file reaches the server through nefia")
    assert public_key_of(data.HUB_KEY) in first.type(f"{INSIDE} wg show all public-key")
    page.join_others(company, told, timeouts)
    page.kill(company, settled(company))
    settled(company)
