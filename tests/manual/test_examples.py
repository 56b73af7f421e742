"""Run the manual's code blocks as they are written, on the cluster that the README sets up.

By default, a page's commands run in order on the leader, and its configurations are put into force.
A page that needs more has a scenario. Either way, the test fails for a block that was not run.
"""

from __future__ import annotations

import json
import re
import shlex
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from pyrage.x25519 import Identity

from nefia.admin.why import degradations
from nefia.tls.tunnel_keys import new_private_key, public_key_of
from tests.admin.statuses import received
from tests.lab.hosts import TOOLS, needs
from tests.lab.virtual_ip_watch import has_address
from tests.manual import fake_cloud
from tests.manual.contents import PAGES
from tests.manual.exemptions import is_run_here, runnable
from tests.manual.machines import ROUTER, Machine, Site, parse
from tests.manual.pages import STEP_BY_STEP, Block, blocks, commands, misuse
from tests.services.reactor.certificates import certified
from tests.waiting import at_leisure, until

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.netns,
    needs(*TOOLS, "wg", "wireguard-go", "jq", "logger"),
]

VIP = "192.0.2.10"
MOCK = "203.0.113.254"
"""This documentation address stands in for the cloud's API, its metadata service and webhooks."""
RUN_ONCE = ("nefia drill", "nefia cluster status", "nefia cluster members")
"""Several pages show these with the same arguments, and no later command depends on them."""
IDLE = {"services": [{"name": "idle", "kind": "command", "run": ["sleep", "infinity"]}]}
APP = """#!/usr/local/bin/python3 -IS
import http.server, socketserver
class App(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
socketserver.TCPServer.allow_reuse_address = True
socketserver.TCPServer(("", 80), App).serve_forever()
"""
BIRD = f"""
router id {ROUTER};
protocol device {{}}
protocol kernel {{ ipv4 {{ export all; }}; }}
protocol bgp {{
    local as 65000;
    neighbor range 192.0.2.0/24 as 65001;
    ipv4 {{ import all; export none; }};
}}
"""


class Reader:
    """Follows one page. `unread` holds the blocks that have not been run yet, in order."""

    def __init__(self, site: Site, page: str) -> None:
        self.site = site
        self.unread = [block for block in blocks(page) if is_run_here(block)]
        self.replacements: dict[str, str] = {}

    def take(self) -> Block:
        return self.unread.pop(0)

    def adapt(self, text: str) -> str:
        for written, actual in self.replacements.items():
            text = text.replace(written, actual)
        return text

    def follow(self, count: int = 1, on: Machine | None = None) -> None:
        """Run the next blocks. Commands run on the leader, unless `on` names a machine."""
        for _ in range(count):
            block = self.take()
            if block.program:
                self.install(block)
            elif block.kind == "yaml":
                self.configure(parse(self.adapt(block.text)))
            else:
                assert block.kind == "sh", f"{block}: the page needs a scenario for this block"
                self.type(block, on)

    def finish(self) -> None:
        self.follow(len(self.unread))

    def type(self, block: Block, on: Machine | None = None) -> str:
        """Run a block's commands, and return the output of the last."""
        printed = ""
        for command, output in runnable(block):
            words = shlex.join(shlex.split(command, comments=True))
            if words in self.site.typed and words.startswith(RUN_ONCE) and not output:
                continue
            self.site.typed.add(words)
            machine = on or self.site.cluster.wait_leader()
            if "--check" in command or "drill" in command:
                at_leisure(self._is_healthy, f"{block}: no node is degraded")
            printed = machine.type(self.adapt(command))
            assert not output or printed.split() == output.split(), block
        return printed

    def _is_healthy(self) -> bool:
        statuses = [node.ask("status") for node in self.site.nodes]
        return all(status and not degradations(received(status)) for status in statuses)

    def install(self, block: Block) -> None:
        """Put a file on every node: where its first line says, or else on the PATH."""
        named = re.search(r" in (/\S+/)$", block.text.partition("\n")[0])
        path = f"{named[1] if named else '/usr/local/bin/'}{block.program}"
        for node in self.site.nodes:
            node.install(path, self.adapt(block.text), 0o600 if named else 0o755)

    def configure(self, values: dict) -> None:
        """Run services on the cluster. Other keys may need a restart, so they go to the spare."""
        if "services" in values:
            self.site.serve(values)
            return
        spare = self.site.spare
        own = {"node_id": "node-1", "bind_addr": spare.address, "advertise_addr": spare.address}
        cluster = {"enabled": True, **own, **values.get("cluster", {})}
        spare.config.write_text(json.dumps(values | {"cluster": cluster}))
        spare.type("systemctl start nefia")
        if "http" in values:
            assert f"{values['http']['listen']} " in spare.type("ss -Hltn")
        spare.type("systemctl stop nefia")


SCENARIOS: dict[str, Callable[[Reader, Site], None]] = {}


def scenario(function):
    """Register a function that starts the page of its name. The remaining blocks run after it."""
    SCENARIOS[function.__name__.replace("_", "-")] = function
    return function


@scenario
def step_by_step(reader: Reader, site: Site) -> None:
    first, *others = site.nodes
    site.configure(first, reader.take().text)
    invitation = reader.type(reader.take(), first)
    (join, _), (start, _) = commands(reader.take())
    for node in others:
        if node.node_id != "node-2":
            invitation = first.type(f"nefia cluster invite {node.node_id}")
        words = shlex.split(re.search("nefia cluster join .*", invitation)[0])
        assert words[:-1] == shlex.split(join)[:-1]
        node.type(shlex.join(words))
        node.type(start)
    at_leisure(lambda: sum(m["voter"] for m in first.call("members")["members"]) == 3, "all vote")
    site.serving()
    reader.finish()
    assert has_address(site.serving().host, "10.99.0.10")


@scenario
def install(reader: Reader, site: Site) -> None:
    example = reader.take().text
    for node in site.nodes:
        site.configure(node, example)
    reader.follow(on=site.nodes[0])
    assert reader.take().text == "nefia daemon\n"
    for node in site.nodes:
        node.start()
    for node in site.nodes:
        node.wait_ready()


@scenario
def services(reader: Reader, site: Site) -> None:
    for node in site.nodes:
        node.install("/usr/local/bin/app", APP)


@scenario
def health_checks(reader: Reader, site: Site) -> None:
    """The address leaves a leader whose router stops answering, though its interface stays up."""
    services(reader, site)
    reader.follow()
    leader = site.serving()
    rule = f"ip saddr {leader.outer_address} icmp type echo-request drop"
    chain = f"chain input {{ type filter hook input priority 0; {rule}; }}"
    site.router.run("nft", f"table ip deaf {{ {chain}\n}}")
    others = [node for node in site.nodes if node is not leader]
    until(lambda: any(has_address(node.host, VIP) for node in others), "the address has moved")
    assert not has_address(leader.host, VIP)
    site.router.run("nft", "delete table ip deaf")


@scenario
def from_keepalived(reader: Reader, site: Site) -> None:
    with ExitStack() as stack:
        for node in site.nodes:
            proxy = stack.enter_context(node.host.start(sys.executable, "-IS", "-c", APP))
            stack.callback(proxy.kill)
        reader.follow()
        assert has_address(site.serving().host, VIP)
        site.serve(IDLE)


def start_mock(site: Site) -> None:
    if not site.router.run("ss", "-Hltn", "sport = :80"):
        site.router.run("ip", "address", "add", MOCK, "dev", "eth0")
        for node in site.nodes:
            node.host.run("ip", "route", "add", MOCK, "dev", "eth0")
        site.router.keep(sys.executable, "-I", fake_cloud.__file__, str(site.directory))
        until(lambda: site.router.run("ss", "-Hltn", "sport = :80"), "the mock listens")


def crash_leader(site: Site) -> Machine:
    """Kill the leader and start it again once its successor serves. Return the successor."""
    old = site.serving()
    old.kill()
    new = site.serving()
    old.type("systemctl start nefia")
    return new


@scenario
def cloud_and_bgp(reader: Reader, site: Site) -> None:
    start_mock(site)
    script = re.sub(r"https?://[^/]+", f"http://{MOCK}", reader.take().text)
    holder = site.directory / "holder"
    holder.write_text("0")
    for node in site.nodes:
        node.install("/etc/nefia/floating_ip.py", script.replace("sleep(5)", "sleep(0.2)"))
        node.install("/etc/nefia/hcloud-token", fake_cloud.TOKEN)

    def holds(node: Machine) -> bool:
        return holder.read_text() == node.outer_address.rpartition(".")[2]

    hub_conf = reader.unread.pop(1).text
    for node in site.nodes:
        own = hub_conf.replace("192.0.2.11", node.outer_address)
        node.install("/etc/exabgp/hub.conf", own, 0o644)
    (site.directory / "bird.conf").write_text(BIRD)
    site.router.keep("bird", "-f", "-c", str(site.directory / "bird.conf"), "-s", "/run/bird.ctl")

    def is_routed_to(node: Machine) -> bool:
        route = site.router.run("ip", "route", "get", "198.51.100.10", check=False)
        ping = site.router.run("ping", "-nc1", "-W0.5", "198.51.100.10", check=False)
        return f"via {node.outer_address} " in route and ", 0% packet loss" in ping

    # Both recipes run together, so that one failover tests both.
    cloud, bgp = (parse(reader.take().text)["services"] for _ in range(2))
    leader = site.serve({"services": cloud + bgp})
    until(lambda: holds(leader) and is_routed_to(leader), "both addresses lead to the leader")
    holder.write_text("99")
    until(lambda: holds(leader), "the floating IP is corrected")
    successor = crash_leader(site)
    until(lambda: holds(successor) and is_routed_to(successor), "both lead to its successor")
    site.serve(parse(reader.take().text))
    until(lambda: holds(site.serving()), "the floating IP leads to the hub")
    site.serve(IDLE)


@scenario
def connection_tracking(reader: Reader, site: Site) -> None:
    """tests/end_to_end/test_flows.py shows that connections survive."""
    reader.follow()
    assert site.serving().status()["flows"]["interface"] == "eth1"
    site.spare.host.run("nft", reader.take().text)
    site.serve(IDLE)


def new_keys() -> dict[str, str]:
    return {
        "PrivateKey = ...": f"PrivateKey = {new_private_key()}",
        "PublicKey = ...": f"PublicKey = {public_key_of(new_private_key())}",
    }


def set_up_hub(site: Site) -> None:
    hub = Reader(site, "docs/guides/wireguard.md")
    hub.take()
    hub.replacements = new_keys()
    hub.finish()


@scenario
def wireguard(reader: Reader, site: Site) -> None:
    site.spare.config.write_text("")
    reader.follow(on=site.spare)
    assert "kind: wireguard" in site.spare.config.read_text()
    reader.replacements = new_keys()


@scenario
def tunnel_peers(reader: Reader, site: Site) -> None:
    set_up_hub(site)
    # The README has added a laptop already.
    reader.replacements = {" KEY ": f" {public_key_of(new_private_key())} ", "laptop": "notebook"}


@scenario
def connection_log(reader: Reader, site: Site) -> None:
    set_up_hub(site)


@scenario
def firewalls(reader: Reader, site: Site) -> None:
    set_up_hub(site)
    reader.follow()
    assert site.serving().call("tunnel_list")["hub"]["gateway"]


@scenario
def access_rules(reader: Reader, site: Site) -> None:
    set_up_hub(site)


@scenario
def access_policy(reader: Reader, site: Site) -> None:
    set_up_hub(site)
    leader = site.serving()
    leader.install("/etc/nefia/access.yaml", reader.take().text)
    reader.replacements = {"access.yaml": "/etc/nefia/access.yaml"}
    assert "because finance may reach payroll" in reader.type(reader.take(), leader)
    # The expectations would bind the pages that follow.
    leader.call("tunnel_access_apply", policy={"default": "any"})
    leader.call("tunnel_access_off")


@scenario
def scripts(reader: Reader, site: Site) -> None:
    """The playbook needs Ansible, so only its commands are checked."""
    playbook = reader.unread.pop().text
    assert parse(playbook)
    for command in re.findall(r"nefia \w.*", re.sub(r"\{\{.*?\}\}", "X", playbook)):
        assert misuse(command) == "", command
    set_up_hub(site)


@scenario
def switchover(reader: Reader, site: Site) -> None:
    site.lead_with(site.nodes[0])
    reader.follow()
    assert site.serving().node_id == "node-2"
    reader.follow()
    reader.follow(on=site.serving())


@scenario
def members(reader: Reader, site: Site) -> None:
    site.lead_with(site.nodes[0])
    reader.follow(2)
    reader.follow(on=site.nodes[2])
    reader.follow()
    assert [member["voter"] for member in site.serving().call("members")["members"]] == [True] * 3


@scenario
def config_push(reader: Reader, site: Site) -> None:
    pusher = site.nodes[1]
    pusher.config.write_text(json.dumps(parse(pusher.config.read_text()) | IDLE))
    reader.follow(on=pusher)
    assert [parse(node.config.read_text())["services"] for node in site.nodes] == [
        IDLE["services"]
    ] * 3
    assert [each["name"] for each in site.serving().call("service_list")["services"]] == ["idle"]


@scenario
def witness(reader: Reader, site: Site) -> None:
    spare, clear = site.spare, "rm -rf /etc/nefia/* /var/lib/nefia/{cluster,members.json}"
    holder = next(n for n in site.nodes if n.path("/etc/nefia/cluster-ca-key.pem").exists())
    spare.type(clear)
    spare.type(re.search("nefia cluster join .*", reader.type(reader.take(), holder))[0])
    spare.type("systemctl start nefia")
    at_leisure(lambda: not degradations(received(spare.status())), "the witness is healthy")
    site.serving().type("nefia cluster remove-peer --id node-4")
    spare.type("systemctl stop nefia")
    spare.type(clear)


@scenario
def backup(reader: Reader, site: Site) -> None:
    leader = site.serving()
    leader.install("/run/home/backup.pub", str(Identity.generate().to_public()), 0o644)
    reader.follow(2, on=leader)
    task = leader.call("queue_push", payload="a mistake")["task"]
    reader.follow(on=leader)
    assert site.cluster.wait_healthy().ask("queue_get", id=task["id"]) is None


@scenario
def certificates(reader: Reader, site: Site) -> None:
    reader.follow(on=site.spare)
    site.spare.type("cp -p node-1/* /etc/nefia/")
    reader.follow(2, on=site.spare)


@scenario
def replace_ca(reader: Reader, site: Site) -> None:
    """`script` plays the terminal at which the operator confirms the keys."""
    command = "nefia cert rotate-ca"
    reader.replacements = {command: f"echo y | script -qec '{command}' /dev/null"}
    authorities = [node.path("/etc/nefia/cluster-ca.pem") for node in site.nodes]
    old = authorities[0].read_text()
    reader.follow(on=site.nodes[0])
    [new] = {path.read_text() for path in authorities}
    assert old not in new


@scenario
def operator_key(reader: Reader, site: Site) -> None:
    first, *others = site.nodes
    while reader.unread:
        printed = reader.type(reader.take(), first)
        for node in others:
            node.type(printed)
    key = first.path("/etc/nefia/operator-key.pem").read_text()
    for node in others:
        node.install("/etc/nefia/operator-key.pem", key, 0o600)
    others[0].type("nefia cert rotate-ca --dry-run")


@scenario
def sessions(reader: Reader, site: Site) -> None:
    """The managed host is played by an `ssh` that runs the command in a local shell."""
    for node in site.nodes:
        node.install("/usr/local/bin/ssh", '#!/bin/sh\nfor line; do :; done; exec sh -c "$line"\n')
    session_id = reader.type(reader.take()).strip()
    reader.replacements = {" ID ": f" {session_id} "}
    reader.follow()
    crash_leader(site)


@scenario
def reactor(reader: Reader, site: Site) -> None:
    start_mock(site)
    reader.replacements = {"https://chat.example.org": f"http://{MOCK}"}
    reader.install(reader.unread.pop())  # the token file
    for node in site.nodes:
        files = certified(site.directory / f"reactor-{node.node_id}", node.address.split(":")[0])
        node.install("/etc/nefia/reactor-cert.pem", files.cert.read_text(), 0o644)
        node.install("/etc/nefia/reactor-key.pem", files.key.read_text(), 0o600)
    reader.replacements["event send"] = f"event send --host web-1 --ca-file {files.ca}"
    alerts = site.directory / "alerts"
    alerts.touch()
    reader.follow(2)
    until(lambda: "web-1: /var is 95% full" in alerts.read_text(), "the webhook has the alert")
    [task] = site.serving().call("queue_list", queue="cleanup")["tasks"]
    assert task["payload"] == {"mount": "/var", "used": 95}
    reader.follow(4)
    until(lambda: "nefia.leader_changed" in alerts.read_text(), "the webhook hears of it")
    event, _, _ = map(json.loads, reader.take().text.splitlines())
    options = [f"--{key}={v if key != 'data' else json.dumps(v)}" for key, v in event.items()]
    leader = site.serve({"services": [{"name": "r", "kind": "reactor", "listen": "0.0.0.0:9500"}]})
    assert leader.type(shlex.join(["nefia", "event", "send", *options])).strip() == event["id"]


@scenario
def mcp(reader: Reader, site: Site) -> None:
    server = json.loads(reader.take().text)["mcpServers"]["nefia"]
    site.serving().type(f"{shlex.join([server['command'], *server['args']])} < /dev/null")


@scenario
def admin_api(reader: Reader, site: Site) -> None:
    request, shown, _ = reader.take().text.splitlines(keepends=True)
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(site.serving().socket))
        connection.sendall(request.encode())
        with connection.makefile() as lines:
            answer = json.loads(lines.readline())
    answer["result"]["task"].clear()
    assert answer == json.loads(shown)


@scenario
def lost_quorum(reader: Reader, site: Site) -> None:
    survivor, *lost = site.nodes
    site.cluster.wait_equal()
    for node in lost:
        node.kill()
    reader.follow(on=survivor)
    until(lambda: survivor.ask("queue_push", payload=1), "the survivor leads alone")


ALSO_NEEDS = {
    "docs/guides/cloud-and-bgp.md": needs("exabgp", "bird"),
    "docs/guides/connection-tracking.md": needs("conntrackd"),
}
ON_BARE_MACHINES, DESTRUCTIVE = "docs/start/install.md", "docs/operate/lost-quorum.md"


def follow_page(site: Site, page: str) -> None:
    reader = Reader(site, page)
    SCENARIOS.get(Path(page).stem, lambda *_: None)(reader, site)
    reader.finish()


class SharedSite:
    """The manual's cluster. It is set up again after a test has failed on it or destroyed it."""

    def __init__(self, directories: pytest.TempPathFactory) -> None:
        self._directories = directories
        self._stack = ExitStack()
        self._site: Site | None = None

    def follow(self, page: str) -> None:
        try:
            if self._site is None:
                self._site = self._stack.enter_context(Site(self._directories.mktemp("site")))
                follow_page(self._site, STEP_BY_STEP)
            if page != STEP_BY_STEP:
                follow_page(self._site, page)
        except BaseException:
            self.close()
            raise
        if page == DESTRUCTIVE:
            self.close()

    def close(self) -> None:
        self._site = None
        self._stack.__exit__(*sys.exc_info())  # prints the daemons' logs after a failure


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedSite]:
    site = SharedSite(tmp_path_factory)
    yield site
    site.close()


@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, marks=ALSO_NEEDS.get(page, ()))
        for page in sorted(PAGES, key=lambda page: (page == DESTRUCTIVE, Path(page).name))
        if page != ON_BARE_MACHINES and any(map(is_run_here, blocks(page)))
    ],
)
def test_page(shared: SharedSite, page: str) -> None:
    shared.follow(page)


def test_a_cluster_without_invitations(tmp_path_factory: pytest.TempPathFactory) -> None:
    with Site(tmp_path_factory.mktemp("site")) as site:
        follow_page(site, ON_BARE_MACHINES)
