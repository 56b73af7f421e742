"""Run the manual's code blocks as they are written, on the cluster that the README sets up.

By default, a page's commands run in order on the leader, and its configurations are put into force.
A page that needs more has a scenario. Either way, the test fails for a block that was not run.

A test of the manual changes nothing that a page says, and supplies nothing that it leaves out. It
only stands in for the world outside the page:

* the machine: its addresses, name and timeouts, systemd, and an installed `nefia` (`machines`);
* the reader: an editor that saves each file where the page says, a terminal that confirms, and the
  values of placeholders such as KEY and ID. The editor writes `services:` on each node and reloads,
  since some pages' files differ between nodes;
* the reader's own things: an application, a key for backups, a certificate with its CA, and a host
  that `ssh` reaches;
* other parties: a cloud's API, a webhook, a router and the package index;
* the passing of time: the tests of timers and of the floating IP's patience shorten their waits.

A fault that a test plants in a page's program, such as an exception, is the test's scene. Another
test then runs the same program unchanged.
"""

import json
import re
import shlex
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from attrs import Factory, define, evolve
from pyrage.x25519 import Identity

from nefia.tls.tunnel_keys import new_private_key, public_key_of
from tests.lab import faults
from tests.lab.hosts import TOOLS, Host, needs
from tests.lab.network import VIRTUAL_IP
from tests.lab.site import Site
from tests.lab.virtual_ip_watch import has_address
from tests.manual import fake_cloud
from tests.manual.contents import PAGES
from tests.manual.exemptions import is_run_here, runnable
from tests.manual.machines import ROUTER, ManualMachine, manual_site, parse, reload_all
from tests.manual.pages import STEP_BY_STEP, Block, blocks, commands, misuse
from tests.services.reactor.certificates import certified
from tests.waiting import at_leisure, until

pytestmark = [
    pytest.mark.end_to_end,
    pytest.mark.netns,
    needs(*TOOLS, "wg", "wireguard-go", "jq", "logger"),
]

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


@define
class Reader:
    """Follows one page, at a site with three nodes, a spare machine and a router."""

    site: Site
    nodes: list[ManualMachine]
    spare: ManualMachine
    router: Host
    typed: set[str] = Factory(set)
    """The commands that have been run at the site, of any page."""
    unread: list[Block] = Factory(list)
    """The page's blocks that have not been run yet, in order."""
    replacements: dict[str, str] = Factory(dict)

    @classmethod
    def at(cls, site: Site) -> Reader:
        nodes = list(site.machines)
        return cls(site, nodes, spare=site.add_machine(), router=site.add_host(1))

    def of_page(self, page: str) -> Reader:
        unread = [block for block in blocks(page) if is_run_here(block)]
        return evolve(self, unread=unread, replacements={})

    def take(self) -> Block:
        return self.unread.pop(0)

    def adapt(self, text: str) -> str:
        for written, actual in self.replacements.items():
            text = text.replace(written, actual)
        return text

    def follow(self, count: int = 1, on: ManualMachine | None = None) -> None:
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

    def type(self, block: Block, on: ManualMachine | None = None) -> str:
        """Run a block's commands, and return the output of the last."""
        printed = ""
        for command, output in runnable(block):
            words = shlex.join(shlex.split(command, comments=True))
            if words in self.typed and words.startswith(RUN_ONCE) and not output:
                continue
            self.typed.add(words)
            machine = on or self.site.cluster.wait_leader()
            if "--check" in command or "drill" in command:
                at_leisure(self._is_healthy, f"{block}: no node is degraded")
            printed = machine.type(self.adapt(command))
            assert not output or printed.split() == output.split(), block
        return printed

    def _is_healthy(self) -> bool:
        return not any(node.problems() for node in self.nodes)

    def install(self, block: Block) -> None:
        """Put a file on every node: where its first line says, or else on the PATH."""
        named = re.search(r" in (/\S+/)$", block.text.partition("\n")[0])
        path = f"{named[1] if named else '/usr/local/bin/'}{block.program}"
        for node in self.nodes:
            node.install(path, self.adapt(block.text), 0o600 if named else 0o755)

    def configure(self, values: dict) -> None:
        """Run services on the cluster. Other keys may need a restart, so they go to the spare."""
        if "services" in values:
            self.serve(values)
            return
        spare = self.spare
        own = {"node_id": "node-1", "bind_addr": spare.address, "advertise_addr": spare.address}
        cluster = {"enabled": True, **own, **values.get("cluster", {})}
        spare.config.write_text(json.dumps(values | {"cluster": cluster}))
        spare.type("systemctl start nefia")
        if "http" in values:
            assert f"{values['http']['listen']} " in spare.type("ss -Hltn")
        spare.type("systemctl stop nefia")

    def serve(self, values: dict) -> ManualMachine:
        """Give all nodes these top-level keys, and switch over so that they take effect."""
        for node in self.nodes:
            kept = {"cluster": parse(node.config.read_text())["cluster"]}
            node.config.write_text(json.dumps(kept | values))
        reload_all(self.nodes)
        cluster = self.site.cluster
        old = cluster.wait_healthy()
        until(lambda: old.ask("transfer_leader") or cluster.leader() is not old, "a switchover")
        leader = self.site.serving()
        running = [each["name"] for each in leader.call("service_list")["services"]]
        assert running == [each["name"] for each in values["services"]]
        return leader


SCENARIOS: dict[str, Callable[[Reader, Site], None]] = {}


def scenario(function):
    """Register a function that starts the page of its name. The remaining blocks run after it."""
    SCENARIOS[function.__name__.replace("_", "-")] = function
    return function


@scenario
def step_by_step(reader: Reader, site: Site) -> None:
    first, *others = reader.nodes
    first.adopt(reader.take().text)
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
def plain_cluster(reader: Reader, site: Site) -> None:
    example = reader.take().text
    for node in reader.nodes:
        node.adopt(example)
    reader.follow(on=reader.nodes[0])
    assert reader.take().text == "nefia daemon\n"
    for node in reader.nodes:
        node.start()
    for node in reader.nodes:
        node.wait_ready()


@scenario
def services(reader: Reader, site: Site) -> None:
    for node in reader.nodes:
        node.install("/usr/local/bin/app", APP)


@scenario
def queue(reader: Reader, site: Site) -> None:
    """tests/trials/programs/test_python.py deploys the worker in Python, with pip."""
    reader.unread = [each for each in reader.unread if "/opt/app/venv" not in each.text]


@scenario
def health_checks(reader: Reader, site: Site) -> None:
    """The address leaves a leader whose router stops answering, though its interface stays up."""
    services(reader, site)
    reader.follow()
    leader = site.serving()
    rule = f"ip saddr {leader.ip} icmp type echo-request drop"
    chain = f"chain input {{ type filter hook input priority 0; {rule}; }}"
    reader.router.run("nft", f"table ip deaf {{ {chain}\n}}")
    others = [node for node in reader.nodes if node is not leader]
    until(
        lambda: any(has_address(node.host, VIRTUAL_IP) for node in others), "the address has moved"
    )
    assert not has_address(leader.host, VIRTUAL_IP)
    reader.router.run("nft", "delete table ip deaf")


@scenario
def from_keepalived(reader: Reader, site: Site) -> None:
    with ExitStack() as stack:
        for node in reader.nodes:
            proxy = stack.enter_context(node.host.start(sys.executable, "-IS", "-c", APP))
            stack.callback(proxy.kill)
        reader.follow()
        assert has_address(site.serving().host, VIRTUAL_IP)
        reader.serve(IDLE)


def start_mock(reader: Reader, site: Site) -> None:
    if not reader.router.run("ss", "-Hltn", "sport = :80"):
        reader.router.run("ip", "address", "add", MOCK, "dev", "eth0")
        for node in reader.nodes:
            node.host.run("ip", "route", "add", MOCK, "dev", "eth0")
        reader.router.keep(sys.executable, "-I", fake_cloud.__file__, str(site.directory))
        until(lambda: reader.router.run("ss", "-Hltn", "sport = :80"), "the mock listens")


def crash_leader(site: Site) -> ManualMachine:
    """Kill the leader and start it again once its successor serves. Return the successor."""
    old = site.serving()
    with faults.kill(old):
        new = site.serving()
    old.wait_ready()
    return new


@scenario
def cloud_and_bgp(reader: Reader, site: Site) -> None:
    start_mock(reader, site)
    script = re.sub(r"https?://[^/]+", f"http://{MOCK}", reader.take().text)
    holder = site.directory / "holder"
    holder.write_text("0")
    for node in reader.nodes:
        node.install("/etc/nefia/floating_ip.py", script)
        node.install("/etc/nefia/hcloud-token", fake_cloud.TOKEN)

    def holds(node: ManualMachine) -> bool:
        return holder.read_text() == node.ip.rpartition(".")[2]

    hub_conf = reader.unread.pop(1).text
    for node in reader.nodes:
        own = hub_conf.replace("192.0.2.11", node.ip)
        node.install("/etc/exabgp/hub.conf", own, 0o644)
    (site.directory / "bird.conf").write_text(BIRD)
    reader.router.keep("bird", "-f", "-c", str(site.directory / "bird.conf"), "-s", "/run/bird.ctl")

    def is_routed_to(node: ManualMachine) -> bool:
        route = reader.router.run("ip", "route", "get", "198.51.100.10", check=False)
        ping = reader.router.run("ping", "-nc1", "-W0.5", "198.51.100.10", check=False)
        return f"via {node.ip} " in route and ", 0% packet loss" in ping

    # Both recipes run together, so that one failover tests both.
    cloud, bgp = (parse(reader.take().text)["services"] for _ in range(2))
    leader = reader.serve({"services": cloud + bgp})
    until(lambda: holds(leader) and is_routed_to(leader), "both addresses lead to the leader")
    holder.write_text("99")
    until(lambda: holds(leader), "the floating IP is corrected")
    successor = crash_leader(site)
    until(lambda: holds(successor) and is_routed_to(successor), "both lead to its successor")
    reader.serve(parse(reader.take().text))
    until(lambda: holds(site.serving()), "the floating IP leads to the hub")
    reader.serve(IDLE)


@scenario
def connection_tracking(reader: Reader, site: Site) -> None:
    """tests/end_to_end/test_flows.py shows that connections survive."""
    reader.follow()
    assert site.serving().status()["flows"]["interface"] == "eth1"
    reader.spare.host.run("nft", reader.take().text)
    reader.serve(IDLE)


def new_keys() -> dict[str, str]:
    return {
        "PrivateKey = ...": f"PrivateKey = {new_private_key()}",
        "PublicKey = ...": f"PublicKey = {public_key_of(new_private_key())}",
    }


def set_up_hub(reader: Reader) -> None:
    hub = reader.of_page("docs/guides/wireguard.md")
    hub.take()
    hub.replacements = new_keys()
    hub.finish()


@scenario
def wireguard(reader: Reader, site: Site) -> None:
    # An earlier page may have started a member there.
    reader.spare.type("rm -rf /var/lib/nefia/cluster")
    reader.spare.config.write_text("")
    reader.follow(on=reader.spare)
    assert "kind: wireguard" in reader.spare.config.read_text()
    reader.replacements = new_keys()


@scenario
def tunnel_peers(reader: Reader, site: Site) -> None:
    set_up_hub(reader)
    site.serving().ask("tunnel_remove", name="laptop")  # An earlier page may have added one.
    reader.replacements = {" KEY ": f" {public_key_of(new_private_key())} "}


@scenario
def connection_log(reader: Reader, site: Site) -> None:
    set_up_hub(reader)


@scenario
def people(reader: Reader, site: Site) -> None:
    set_up_hub(reader)


@scenario
def firewalls(reader: Reader, site: Site) -> None:
    set_up_hub(reader)
    reader.follow()
    assert site.serving().call("tunnel_list")["hub"]["gateway"]


@scenario
def access_rules(reader: Reader, site: Site) -> None:
    set_up_hub(reader)


@scenario
def access_policy(reader: Reader, site: Site) -> None:
    set_up_hub(reader)
    leader = site.serving()
    leader.install("/run/home/access.yaml", reader.take().text)
    assert "because finance may reach payroll" in reader.type(reader.take(), leader)
    # The expectations would bind the pages that follow.
    leader.call("tunnel_access_apply", policy={"default": "any"}, overwrite=True)
    leader.call("tunnel_access_off", accept=["access_rules"])


@scenario
def scripts(reader: Reader, site: Site) -> None:
    """The playbook needs Ansible, so only its commands are checked."""
    playbook = reader.unread.pop().text
    assert parse(playbook)
    for command in re.findall(r"nefia \w.*", re.sub(r"\{\{.*?\}\}", "X", playbook)):
        assert misuse(command) == "", command
    set_up_hub(reader)


@scenario
def switchover(reader: Reader, site: Site) -> None:
    site.cluster.lead_with(reader.nodes[0])
    site.serving()
    reader.follow()
    assert site.serving().node_id == "node-2"
    reader.follow()
    reader.follow(on=site.serving())


@scenario
def members(reader: Reader, site: Site) -> None:
    site.cluster.lead_with(reader.nodes[0])
    site.serving()
    reader.follow(2)
    reader.follow(on=reader.nodes[2])
    reader.follow()
    assert [member["voter"] for member in site.serving().call("members")["members"]] == [True] * 3


@scenario
def config_push(reader: Reader, site: Site) -> None:
    pusher = reader.nodes[1]
    pusher.config.write_text(json.dumps(parse(pusher.config.read_text()) | IDLE))
    reader.follow(on=pusher)
    assert [parse(node.config.read_text())["services"] for node in reader.nodes] == [
        IDLE["services"]
    ] * 3
    assert [each["name"] for each in site.serving().call("service_list")["services"]] == ["idle"]


@scenario
def witness(reader: Reader, site: Site) -> None:
    spare, clear = reader.spare, "rm -rf /etc/nefia/* /var/lib/nefia/{cluster,members.json}"
    holder = next(n for n in reader.nodes if n.path("/etc/nefia/cluster-ca-key.pem").exists())
    spare.type(clear)
    spare.type(re.search("nefia cluster join .*", reader.type(reader.take(), holder))[0])
    spare.type("systemctl start nefia")
    at_leisure(lambda: not spare.problems(), "the witness is healthy")
    site.serving().type("nefia cluster remove-peer --id node-4")
    spare.type("systemctl stop nefia")
    spare.type(clear)


@scenario
def backup(reader: Reader, site: Site) -> None:
    reader.replacements = {"snapshot restore": "snapshot restore --yes"}
    leader = site.serving()
    leader.install("/run/home/backup.pub", str(Identity.generate().to_public()), 0o644)
    reader.follow(2, on=leader)
    task = leader.call("queue_push", payload="a mistake")["task"]
    reader.follow(on=leader)
    assert site.cluster.wait_healthy().ask("queue_get", id=task["id"]) is None


@scenario
def certificates(reader: Reader, site: Site) -> None:
    reader.follow(on=reader.spare)
    reader.spare.type("cp -p node-1/* /etc/nefia/")
    reader.follow(2, on=reader.spare)


@scenario
def replace_ca(reader: Reader, site: Site) -> None:
    """`script` plays the terminal at which the operator confirms the keys."""
    command = "nefia cert rotate-ca"
    reader.replacements = {command: f"echo y | script -qec '{command}' /dev/null"}
    authorities = [node.path("/etc/nefia/cluster-ca.pem") for node in reader.nodes]
    old = authorities[0].read_text()
    reader.follow(on=reader.nodes[0])
    [new] = {path.read_text() for path in authorities}
    assert old not in new


@scenario
def operator_key(reader: Reader, site: Site) -> None:
    first, *others = reader.nodes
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
    for node in reader.nodes:
        node.install("/usr/local/bin/ssh", '#!/bin/sh\nfor line; do :; done; exec sh -c "$line"\n')
    session_id = reader.type(reader.take()).strip()
    reader.replacements = {" ID ": f" {session_id} "}
    reader.follow()
    crash_leader(site)


@scenario
def reactor(reader: Reader, site: Site) -> None:
    start_mock(reader, site)
    reader.replacements = {"https://chat.example.org": f"http://{MOCK}"}
    reader.install(reader.unread.pop())  # the token file
    for node in reader.nodes:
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
    listener = {"listen": "0.0.0.0:9500", "token_file": "/etc/nefia/reactor-token"}
    leader = reader.serve({"services": [{"name": "r", "kind": "reactor"} | listener]})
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
    survivor, *lost = reader.nodes
    site.cluster.wait_equal()
    for node in lost:
        node.kill()
    reader.follow(on=survivor)
    until(lambda: survivor.ask("queue_push", payload=1), "the survivor leads alone")


ALSO_NEEDS = {
    "docs/guides/cloud-and-bgp.md": needs("exabgp", "bird"),
    "docs/guides/connection-tracking.md": needs("conntrackd"),
}
ON_BARE_MACHINES, DESTRUCTIVE = "docs/start/plain-cluster.md", "docs/operate/lost-quorum.md"


def follow_page(reader: Reader, page: str) -> None:
    reader = reader.of_page(page)
    SCENARIOS.get(Path(page).stem, lambda *_: None)(reader, reader.site)
    reader.finish()


class SharedSite:
    """The manual's cluster. It is set up again after a test has failed on it or destroyed it."""

    def __init__(self, directories: pytest.TempPathFactory) -> None:
        self._directories = directories
        self._stack = ExitStack()
        self._reader: Reader | None = None

    def follow(self, page: str) -> None:
        try:
            if self._reader is None:
                site = self._stack.enter_context(manual_site(self._directories.mktemp("site")))
                self._reader = Reader.at(site)
                follow_page(self._reader, STEP_BY_STEP)
            if page != STEP_BY_STEP:
                follow_page(self._reader, page)
        except BaseException:
            self.close()
            raise
        if page == DESTRUCTIVE:
            self.close()

    def close(self) -> None:
        self._reader = None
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
    with manual_site(tmp_path_factory.mktemp("site")) as site:
        follow_page(Reader.at(site), ON_BARE_MACHINES)
