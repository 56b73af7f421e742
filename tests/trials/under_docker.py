"""Follows docs/start/containers.md on three machines with real Docker, and no registry.

    python -m tests.trials.under_docker [--patient] [--image FILE] [--old-image FILE] [SCENARIO ...]

It needs root, mmdebstrap, pebble, conntrack, tinyproxy and sshd. Each machine does other things
too: it has a tunnel wg0, and a container whose port is not published. Each step must leave those
as they were.
"""

from __future__ import annotations

import argparse
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import nefia
from nefia.tls.tunnel_keys import public_key_of
from tests.alerts import proxy
from tests.alerts.servers import WebServer, tls_of
from tests.hub.wg_easy import data
from tests.lab.hosts import Host
from tests.lab.machines.docker import DockerMachine, build_image
from tests.lab.machines.images import scratch
from tests.lab.tcp import connects
from tests.manual.pages import blocks, program, prose
from tests.services.reactor.certificates import certified
from tests.trials import containers as page
from tests.trials import nightly_backup
from tests.trials.busy_hosts import Surroundings
from tests.trials.company import CA_IP, NAME, SERVER
from tests.trials.containers import INSIDE, Containers, ask, at_leisure, go_through, set_up_hub
from tests.trials.first_hub import DIALOGUE, answer_setup
from tests.trials.host_record import HostRecord, Phase
from tests.trials.hub import VIRTUAL_IP
from tests.trials.lan_observer import Observer
from tools.debian_package import ROOT

LAST_RELEASE = "7d08af81"
OLD_DIALOGUE = DIALOGUE.partition("Set up alerts")[0]
WG_EASY_PAGE = "docs/start/from-wg-easy.md"
OTHER_IMAGE = "localhost/other"
"""nefia's image under another name, for the machines' own containers. It has wg and Python."""
OTHER_CONTAINER = (
    f"docker run -d --name other --restart always {OTHER_IMAGE} python3 -m http.server 80"
)
OTHER_ANSWERS = "curl --silent --noproxy * --max-time 2 http://172.17.0.2/"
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


class Machines(Containers):
    """The company, whose machines each have a Docker. `image` is a file of `docker save`."""

    old_image: Path
    old_checkout: Path

    def add_node(self, stack: ExitStack, name: str) -> DockerMachine:
        if name == "node-1":
            self._around = stack.enter_context(Surroundings(self.switch))
            self._records: dict[DockerMachine, HostRecord] = {}
        machine = DockerMachine(name, self.directory / name, partial(self.connect, name))
        return stack.enter_context(machine)

    def open(self, stack: ExitStack) -> None:
        super().open(stack)
        with ThreadPoolExecutor(1, initializer=self.remote.move_thread_here) as there:
            self.chat = there.submit(stack.enter_context, WebServer(SERVER)).result()
            self.private = certified(self.directory / "private", SERVER, strict=False)
            cloud = WebServer(SERVER, tls_of(self.private))
            self.cloud = there.submit(stack.enter_context, cloud).result()

    def connect(self, name: str, host: Host) -> None:
        super().connect(name, host)
        self._around.plug_in(host, int(name[-1]))

    def furnish(self, node: DockerMachine, own_tunnel: str = "wg0") -> None:
        """Give the machine its other work, and record it. Docker has made its rules itself."""
        number = int(node.name[-1])
        self._around.boot_script(number, script := node.root / "etc/own-network")
        script.write_text(script.read_text().replace("wg0", own_tunnel))
        node.run("sh", "-e", "/etc/own-network")
        self.type(node, OTHER_CONTAINER, shows=False)
        address = node.run("docker", "exec", "other", "hostname", "-i").stdout.strip()
        at_leisure(lambda: connects(node.host, address), "the other container listens")
        self._records[node] = record = HostRecord(node, self._around.ways(number, address))
        assert len(record.open_ways) == 2, record.open_ways

    def boot(self, node: DockerMachine) -> None:
        node.boot()
        node.run("sh", "-e", "/etc/own-network")
        at_leisure(lambda: node.succeeds(OTHER_ANSWERS), "the other container listens")

    def violations(self, tunnel: str, phase: Phase = Phase.INSTALLED) -> list[str]:
        records = (record for node, record in self._records.items() if node.is_on)
        return [it for record in records for it in record.violations(phase, tunnel, VIRTUAL_IP)]

    def check(self, step: str, tunnel: str = "wg1", phase: Phase = Phase.INSTALLED) -> None:
        assert not (found := self.violations(tunnel, phase)), "\n".join([f"after {step}:", *found])
        self.say(f"After {step}, only what the manual lists has changed.")

    def load(self, node: DockerMachine, image: Path | None = None) -> None:
        """Give the machine an image, and the two files that go with it, but no checkout."""
        source = self.old_checkout if image else ROOT
        (node.checkout / "scripts").mkdir(exist_ok=True)
        for name in ("compose.yaml", "scripts/prepare-host"):
            shutil.copy(source / name, node.checkout / name)
        shutil.copy(image or self._image, node.checkout / "nefia.tar")
        loaded = self.type(node, page.LOAD).split()[-1]
        (node.checkout / "nefia.tar").unlink()
        if not node.succeeds(f"docker image inspect {OTHER_IMAGE}"):
            node.run("docker", "tag", loaded, OTHER_IMAGE)

    def load_all(self, image: Path | None = None) -> None:
        with ThreadPoolExecutor() as pool:
            [*pool.map(partial(self.load, image=image), self.nodes)]

    def start(self, node: DockerMachine, *, is_old: bool = False) -> None:
        self.type(node, page.PREPARE)
        if is_old:
            # That release would build at each start, and needs an engine with CAP_SYS_RESOURCE.
            node.run("sed", "-i", "/oom_score_adj/d; /pull_policy/d", "compose.yaml")
        self.type(node, page.UP, shows=False)
        at_leisure(lambda: "run nefia setup" in node.log(), "it says that it waits")

    def standby(self) -> DockerMachine:
        leader = self.settled()
        return next(node for node in self.nodes if node is not leader)

    def _show_logs(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        for node in self.nodes if error else ():
            with suppress(AssertionError):  # It is off.
                print(f"=== {node.name}\n{node.log()[-6000:]}")
                self.type(node, f"{INSIDE} nefia cluster why; true")


# Events on the leader.


def reboot(company: Machines, node: DockerMachine) -> None:
    company.say(f"{node.name}: its power is cut")
    node.cut_power()
    page.await_successor(company, node)
    company.boot(node)


def upgrade(company: Machines, leader: DockerMachine) -> None:
    company.load_all()
    for node in sorted(company.nodes, key=lambda each: each is leader):
        company.type(node, page.PREPARE)
        company.type(node, page.RECREATE, shows=False)
        at_leisure(partial(node.succeeds, page.CHECK), "the check succeeds")
    versions = {each["version"] for each in ask(leader, "members")["members"]}
    assert versions == {nefia.__version__}


# The operator's work.


def use_commands(company: Machines) -> None:
    """The commands whose files or advice differ in a container."""
    node = company.settled()
    limits = company.type(node, f"{INSIDE} sh -c 'grep files /proc/$(cat /run/*.pid)/limits'")
    assert re.search(r"8192 +8192", limits)
    company.type(node, f"{INSIDE} nefia tunnel add phone --output phone.conf")
    assert (node.volume / "phone.conf").exists()
    company.type(node, f"{INSIDE} nefia tunnel remove phone")
    refused = company.type(node, f"{INSIDE} nefia snapshot save /var/backups/state", fails=True)
    assert "read-only" in refused
    told = company.type(company.standby(), f"{page.TUNNEL_TEST} {SERVER}:80")
    assert re.search(r"(?m)^connect +ok", told)


def add_alerts(company: Machines) -> None:
    adding = f"echo {company.chat.chat_url} | docker exec -i nefia nefia alerts add"
    company.type(company.settled(), adding)
    assert company.chat.posts, "no test message has arrived"
    company.chat.posts.clear()


def lose_port_to_ingress(company: Machines) -> None:
    leader, standby = company.settled(), company.standby()
    for node, words in ((standby, "TCP port 443"), (leader, "port_diverted")):
        for rule in INGRESS:
            company.type(node, f"iptables -t nat {rule}")
        began = time.monotonic()
        at_leisure(lambda n=node, w=words: w in str(ask(n, "status")), "status warns")
        company.say(f"{node.name} has noticed after {time.monotonic() - began:.0f} s.")
        company.type(node, page.CHECK, fails=True)
    assert ask(leader, "status")["is_leader"]
    assert company.answers()
    for node in (standby, leader):
        company.type(node, f"iptables -t nat {INGRESS[-1].replace('-A', '-D')}")
        company.type(
            node, "iptables -t nat -F CNI-HOSTPORT-DNAT; iptables -t nat -X CNI-HOSTPORT-DNAT"
        )
    company.settled()


def back_up(company: Machines, node: DockerMachine) -> None:
    key = node.checkout / "backup.key"
    subprocess.run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key), check=True)
    key.with_suffix(".key.pub").rename(key.with_suffix(".pub"))
    company.type(node, page.BACK_UP)
    company.type(node, "mv nefia-*.age nefia.age")


def recover(company: Machines) -> None:
    """Two machines are lost, and compose.yaml names an image that the third does not have."""
    survivor, *lost = company.nodes
    for node in lost:
        node.cut_power()
    company.nodes = [survivor]
    at_leisure(lambda: not company.answers(), "the hub has stopped")
    text = (file := survivor.checkout / "compose.yaml").read_text()
    file.write_text(text.replace(nefia.__version__, "99"))
    for command in page.RECOVER:
        company.type(survivor, command)
    file.write_text(text)
    at_leisure(company.answers, "the laptop reaches the server again")


def remove(company: Machines, node: DockerMachine) -> None:
    for command in page.REMOVE:
        company.type(node, command, shows=False)
    assert (
        "nefia" not in node.run("sh", "-c", "docker ps -a; docker images; docker volume ls").stdout
    )
    company.check("the removal", phase=Phase.REMOVED)


def restore(company: Machines, node: DockerMachine) -> None:
    assert not company.answers()
    company.load(node)
    company.start(node)
    for command in page.RESTORE:
        company.type(node, command)
    assert not node.succeeds(f"{INSIDE} test -e /tmp/backup.key")
    at_leisure(company.answers, "the laptop reaches the server again")


# The scenarios.


def life(company: Machines) -> None:
    """From nothing to a laptop, through failures and disasters, and back to nothing."""
    first = company.nodes[0]
    company.load_all()
    for node in company.nodes:
        company.furnish(node)
        company.start(node)
    set_up_hub(company)
    company.check("the set-up")
    use_commands(company)
    add_alerts(company)
    observer = Observer(company.router, [VIRTUAL_IP])
    for event in (page.kill, reboot):
        go_through(company, observer, event)
        company.check(f"the {event.__name__}")
    back_up(company, first)
    lose_port_to_ingress(company)
    company.say("\n".join(["The chat has:", *company.chat.posts]))
    assert company.chat.posts
    recover(company)
    company.check("the recovery")
    remove(company, first)
    restore(company, first)
    company.check("the restore")
    remove(company, first)
    first.cut_power()
    company.boot(first)
    company.check("the last reboot", phase=Phase.REBOOTED)


def nightly(company: Machines) -> None:
    """The nightly backup, whose alert needs a proxy and a private CA. The hosts have no timers."""
    first, second, _ = company.nodes
    company.load_all()
    store = nightly_backup.Store(company)
    proxy.start_proxy(company, company.cloud.port)
    for node in company.nodes:
        shutil.copy(company.private.ca, node.root / "usr/local/share/ca-certificates/office.crt")
        node.run("update-ca-certificates")
        override = program(proxy.PAGE, "compose.override.yaml")
        override = override.replace("localhost", f"localhost,{CA_IP}")
        (node.checkout / "compose.override.yaml").write_text(override)
        company.start(node)
        store.equip(node, has_container=True)
    set_up_hub(company)
    adding = "docker exec -i nefia nefia alerts add"
    company.type(first, f"echo {company.cloud.chat_url} | {adding}")
    company.type(first, f"echo {company.cloud.ping_url} | {adding} --heartbeat")
    assert len(company.cloud.posts) == 3

    if company.settled() is first:
        company.type(first, f"{INSIDE} nefia cluster transfer-leader --to {second.name}")
    assert company.settled() is not first
    for node in company.nodes:
        company.type(node, nightly_backup.SCRIPT)
    assert nightly_backup.recorded(second, INSIDE) == [("node-1", [])]
    store.lose_disk()
    company.type(first, nightly_backup.SCRIPT, fails=True)
    assert nightly_backup.recorded(second, INSIDE).count(("node-1", [])) == 1
    company.type(second, f"{INSIDE} {nightly_backup.SET_AGE.replace('26h', '20s')}")
    at_leisure(lambda: "backup_overdue" in company.cloud.posts[-1].replace("\\", ""), "an alert")
    company.say(company.cloud.posts[-1])
    store.repair()

    ca_key = (first.volume / "config/cluster-ca-key.pem").read_bytes()
    for node in company.nodes:
        company.type(node, "docker compose down --volumes", shows=False)
    [file] = store.files()
    shutil.copy(file, first.checkout / "nefia.age")
    shutil.copy(store.key, first.checkout / "backup.key")
    restore(company, first)
    assert (first.volume / "config/cluster-ca-key.pem").read_bytes() == ca_key


def from_last_release(company: Machines) -> None:
    company.load_all(company.old_image)
    for node in company.nodes:
        company.furnish(node, "admin")  # That release would delete a wg0.
        company.start(node, is_old=True)
    set_up_hub(company, OLD_DIALOGUE)
    go_through(company, Observer(company.router, [VIRTUAL_IP]), upgrade)
    company.check("the upgrade", "wg0")
    go_through(company, Observer(company.router, [VIRTUAL_IP]), reboot)
    company.check("a reboot", "wg0")


def harm_of_last_release(company: Machines) -> None:
    """The check can fail: that release deletes the machine's wg0, and ends Docker's firewall."""
    node, *others = company.nodes
    for each in others:
        each.cut_power()
    company.load(node, company.old_image)
    company.furnish(node)
    company.start(node, is_old=True)
    company.trust_pebble(node)
    answer_setup(company, node, page.SETUP, OLD_DIALOGUE)
    company.say("\n".join(found := company.violations("wg0")))
    assert "node-1: the way from the administrator into wg0 has closed" in found
    company.type(node, "docker compose down", shows=False)
    node.cut_power()
    company.boot(node)
    company.say("\n".join(found := company.violations("wg0")))
    assert "node-1: the way from a neighbour to a container has opened" in found


def from_wg_easy(company: Machines) -> None:
    """A stand-in for wg-easy carries the laptop's traffic on the first machine, and then nefia."""
    first, *others = company.nodes
    company.load_all()
    client = data.Client(2)
    (files := first.root / "root/.wg-easy").mkdir(0o700)
    with closing(sqlite3.connect(data.write_15(files, [client]))) as db, db:
        change = "UPDATE user_configs_table SET host = ?, port = 51820, default_allowed_ips = ?"
        db.execute(change, [NAME, f'["{SERVER}/32"]'])
    (files / "env").unlink()
    (files / "wg0.conf").write_text(WG_EASY_FILE.format(key=data.HUB_KEY, client=client))
    company.type(first, WG_EASY, shows=False)
    rule = "type nat hook prerouting priority -150; iifname wan udp dport 51820 dnat to 10.99.0.1"
    company.router.run("nft", f"table ip old {{ chain inbound {{ {rule}; }}\n}}")
    text = client.file(15).replace(f"{data.HOST}:{data.PORT}", f"{NAME}:51820")
    (file := company.directory / "old.conf").write_text(text.replace("10.50.0.0/24", SERVER))
    company.laptop.run("wg-quick", "up", str(file))
    at_leisure(company.answers, "the stand-in carries the laptop's traffic")

    copy, setup, clear_states, *_ = (block.text.strip() for block in blocks(WG_EASY_PAGE))
    bring_in, delete = re.findall(r"`(docker \w+ [^`]*(?:nefia:|rm -r)[^`]*)`", prose(WG_EASY_PAGE))
    for node in company.nodes:
        company.start(node)
        company.type(node, "sysctl -w net.ipv6.conf.all.forwarding=1")
    for command in (*copy.splitlines()[:-1], bring_in):
        company.type(first, command)
    company.trust_pebble(first)
    setup = f"{INSIDE} {setup} --virtual-ip {VIRTUAL_IP} --acme {company.ca_options} --yes"
    assert company.answers()
    company.type(first, "docker stop wg-easy")
    told = company.type(first, setup)
    company.type(first, delete)
    company.router.run("nft", "delete table ip old")
    company.router.run(*clear_states.split(), check=False)
    at_leisure(company.answers, "the unchanged file reaches the server through nefia")
    assert public_key_of(data.HUB_KEY) in company.type(first, f"{INSIDE} wg show all public-key")
    company.say("The laptop's unchanged file reaches the server through nefia.")
    if company.is_patient:
        page.lengthen_timeouts(company, first)
    for node, join in zip(others, re.findall(r"nefia cluster join .*", told), strict=True):
        company.type(node, f"{INSIDE} {join}")
    page.kill(company, company.settled())
    company.settled()


SCENARIOS: dict[str, Callable[[Machines], None]] = {
    "life": life,
    "nightly": nightly,
    "upgrade": from_last_release,
    "wg-easy": from_wg_easy,
    "harm": harm_of_last_release,
}


def export(commit: str, directory: Path) -> Path:
    directory.mkdir()
    archive = subprocess.run(("git", "archive", commit), cwd=ROOT, check=True, capture_output=True)
    subprocess.run(("tar", "-x", "-C", directory), input=archive.stdout, check=True)
    return directory


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.trials.under_docker")
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=", ".join(SCENARIOS))
    parser.add_argument("--patient", action="store_true", help="long timeouts, for a busy machine")
    parser.add_argument("--image", type=Path, help="this checkout's, as docker save has written it")
    parser.add_argument("--old-image", type=Path, help=f"that of {LAST_RELEASE}")
    options = parser.parse_args()
    with scratch() as built:
        old_checkout = export(LAST_RELEASE, built / "checkout")
        image = options.image or build_image(ROOT, built / "new")
        old_image = options.old_image or build_image(old_checkout, built / "old")
        for name in options.scenarios or SCENARIOS:
            with (
                scratch() as directory,
                Machines(directory, image, has_virtual_ip=False) as company,
            ):
                company.is_patient = options.patient
                company.old_checkout = old_checkout
                company.old_image = old_image
                SCENARIOS[name](company)
                company.say(f"The scenario {name} has passed.")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("told to end"))  # Clean up on SIGTERM.
    main()
