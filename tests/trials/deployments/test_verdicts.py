"""Random pushes to commands, a unit and a project, each beside a fault of one machine.

* The exit code 0 means that each service of the trial serves.
* A fault of the leader may undo a sound version, but the way back then fails over.
* No fault of a standby undoes a sound version.
* No way back revives a variable's old value.
* Every trial that can run ends.

`tests/daemon/test_verdicts_random.py` asks the same of simulated daemons.
"""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from random import Random

import pytest

from nefia.base.errors import EXIT_REVERTED
from tests.lab import faults
from tests.lab.network import VIRTUAL_IP
from tests.lab.procedures import edit, status_of
from tests.trials.compose.machines import docker_cluster, make_image
from tests.trials.compose.steps import page_at
from tests.trials.programs.steps import set_services
from tests.waiting import at_leisure

PORTS = {"db": 8000, "web": 8001, "unit": 8002, "project": 8003}
SERVER = """\
[ -e /run/marks/{name} ] && exit 1
[ {name} = web ] && grep -q breaks-web /tmp/db/index.html && exit 1
case {behaviour} in
    exits) exit 1 ;;
    hangs) exec sleep 1d ;;
    dies) (sleep 4; kill $$) & ;;
esac
mkdir -p /tmp/{name} && echo "{behaviour} {number} $TOKEN" > /tmp/{name}/index.html
exec busybox httpd -f -p {port} -h /tmp/{name}
"""
UNIT = "[Service]\nExecStart=sh /srv/unit/run\n"
PROJECT = f"""
services:
  web:
    image: shop
    init: true
    command: sh /srv/project/run
    environment: {{TOKEN: "1"}}
    ports: ["{PORTS["project"]}:{PORTS["project"]}"]
    volumes: ["/srv/project:/srv/project:ro", "/run/marks:/run/marks:ro"]
"""
SLOW_WRITER = "[Service]\nExecStartPre=sh -c '[ ! -e /run/marks/slow ] || sleep 12'\n"
FILES = {
    "etc/systemd/system/unit.service": UNIT,
    "etc/systemd/system/nefia-files@.service.d/slow.conf": SLOW_WRITER,
    "etc/tmpfiles.d/marks.conf": "d /run/marks\n",
}
FAULTS_OF_STANDBY = ("cannot start it", "installs slowly", "loses its power", "is cut off")
SETTLE_SECONDS = 600


def dealt(random, cards):
    """Yield the cards in random order, and each of them before any comes again."""
    while True:
        yield from random.sample(cards, len(cards))


class Operator:
    """Pushes, and knows what should serve afterwards."""

    def __init__(self, site, random):
        self.site = site
        self.servers = [*site.machines]
        self.random = random
        self.client = site.add_host(100)
        self.versions = dict.fromkeys(PORTS, "good 1")
        self.tokens = dict.fromkeys(PORTS, "1")
        self.number = 1
        self.names = dealt(random, [*PORTS])
        self.behaviours = dealt(random, ["exits", "hangs", "dies", *["good"] * 4])
        self.faults = dealt(random, ["of the leader", *FAULTS_OF_STANDBY, ""])
        self.stops = dealt(random, [True, False, False, False])

    def declare(self, server, tokens):
        """`web` restarts with `db`, since both have the same data."""
        keys = {
            "db": {"kind": "command", "run": ["sh", "/srv/db/run"]},
            "web": {"kind": "command", "run": ["sh", "/srv/web/run"]},
            "unit": {"kind": "systemd", "unit": "unit"},
            "project": {"kind": "compose", "file": "/srv/compose/compose.yaml"},
        }
        services = [{"name": "ip", "kind": "address", "address": f"{VIRTUAL_IP}/24"}]
        for name, port in PORTS.items():
            service = {"name": name, **keys[name], "files": [f"/srv/{name}"]}
            service["accept_local_data"] = ["/var/tmp"] if name in ("db", "web") else []
            service |= {"check_http": f"http://127.0.0.1:{port}/", "start_timeout": "30s"}
            if name != "project":
                service["env"] = {"TOKEN": tokens[name]}
            services.append(service)
        set_services(server, f"services: {json.dumps(services)}\n")

    def write(self, server, name, behaviour):
        script = SERVER.format(name=name, behaviour=behaviour, number=self.number, port=PORTS[name])
        server.write(f"srv/{name}/run", script).chmod(0o644)

    def begin(self):
        first = self.servers[0]
        make_image(self.servers, "shop", {})
        for server in self.servers:
            for path, text in FILES.items():
                server.write(path, text)
            server.type("mkdir /run/marks && systemctl daemon-reload")
        first.write("srv/compose/compose.yaml", PROJECT)
        for name in PORTS:
            self.write(first, name, "good")
        self.declare(first, self.tokens)
        first.type("nefia config push --yes")

    def make_a_witness(self):
        witness = self.site.others(self.settle())[-1]
        self.servers.remove(witness)
        set_services(witness, "")
        edit(witness, "cluster:\n", "cluster:\n  may_lead: false\n")
        witness.type("systemctl restart nefia")

    def pages(self):
        return {it: self.client.call(page_at, VIRTUAL_IP, 3.0, port) for it, port in PORTS.items()}

    def expected_pages(self):
        return {name: f"{self.versions[name]} {self.tokens[name]}" for name in PORTS}

    def settle(self):
        """Return the leader, once all services serve, and each server could take over."""

        def leader_if_settled():
            statuses = {each: status_of(each) for each in self.site.machines}
            if not all(each.get("healthy") for each in statuses.values()):
                return None
            own = [statuses[each] for each in self.servers]
            if any(each["evidence"]["fitness"]["fitness"] == "unfit" for each in own):
                return None
            if len({each["config_version"]["node"] for each in own}) > 1:
                return None
            leaders = [each for each in self.servers if statuses[each]["is_leader"]]
            return leaders[0] if leaders and self.pages() == self.expected_pages() else None

        return at_leisure(leader_if_settled, "the cluster settles", SETTLE_SECONDS, pause=2)

    @contextmanager
    def fault(self, what, server, name, leader):
        """A machine loses its power or is cut off once the version is in force."""
        before = status_of(leader)["config_version"]["cluster"]
        delay = self.random.uniform(0, 5)

        def interrupt():
            at_leisure(
                lambda: status_of(leader)["config_version"]["cluster"] > before, "it is in force"
            )
            time.sleep(delay)
            fault = faults.partition if what == "is cut off" else faults.power_loss
            repairs.enter_context(fault(server))

        with ExitStack() as repairs, ThreadPoolExecutor(1) as thread:
            if what in ("loses its power", "is cut off"):
                interrupting = thread.submit(interrupt)
                yield
                interrupting.result()
                return
            if what:
                mark = "slow" if what == "installs slowly" else name
                server.run("touch", f"/run/marks/{mark}")
                repairs.callback(server.run, "rm", f"/run/marks/{mark}")
            yield

    def push(self):
        leader = self.settle()
        self.number += 1
        name = next(self.names)
        behaviour = next(self.behaviours)
        if name == "db" and behaviour == "exits":
            behaviour = "breaks-web"
        tokens = dict(self.tokens)
        # A project's variables cannot be carried over, so its failed version would stay.
        if name != "project" and self.random.random() < 0.4:
            tokens[name] = str(self.number)
        is_stopped = next(self.stops)
        what = next(self.faults)
        standbys = [each for each in self.servers if each is not leader]
        faulty = self.random.choice(standbys)
        is_leaders_fault = what == "of the leader"
        if is_leaders_fault:
            what = "cannot start it"
            faulty = leader
        sender = self.random.choice([it for it in self.servers if it is not faulty or not what])
        print(f"--- {name} {behaviour}, {is_stopped=}, {tokens}; {faulty} {what}; {leader} leads")

        if is_stopped:
            leader.type(f"nefia service stop {name}")
        self.write(sender, name, behaviour)
        self.declare(sender, tokens)
        with self.fault(what, faulty, name, leader):
            pushed = sender.run("nefia", "config", "push", "--yes", check=False)
            print(f"exit code {pushed.returncode}: {pushed.stderr}", flush=True)
            exit_code = pushed.returncode
            if is_stopped:
                assert exit_code == 0
                exit_code = self.start(leader, name)

            is_sound = behaviour == "good" and not is_leaders_fault
            assert exit_code == (0 if is_sound else EXIT_REVERTED)
            if is_sound:
                self.versions[name] = f"good {self.number}"
            self.tokens = tokens
            if is_leaders_fault:
                at_leisure(lambda: self.pages() == self.expected_pages(), "they have moved")
            else:
                assert self.pages() == self.expected_pages()
                assert leader.runs_services()

    def start(self, leader, name):
        """Start a stopped service, and return what the push would have exited with."""

        def newest():
            answer = leader.ask("config_trials", consistency="linearizable", forward=True)
            return answer["trials"][-1] if answer else {}

        version = newest()["version"]
        leader.run("nefia", "service", "start", name, check=False)
        at_leisure(
            lambda: newest().get("state") == "good", "the trials end", SETTLE_SECONDS, pause=1
        )
        return 0 if newest()["version"] == version else EXIT_REVERTED


@pytest.mark.machines
def test_each_verdict_is_true(sized, timeouts, pytestconfig):
    with docker_cluster(timeouts) as site:
        operator = Operator(site, Random(pytestconfig.option.seed))
        operator.begin()
        for _ in range(sized(8, 20, 60)):
            operator.push()
        operator.make_a_witness()
        for _ in range(sized(4, 10, 30)):
            operator.push()
        operator.settle()
