"""The manual's recipe for a database's primary, with Debian's Patroni, PostgreSQL and etcd."""

from __future__ import annotations

import json
import shlex
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from nefia.config.alert_channels import Channel, Channels
from tests.alerts.servers import WebServer
from tests.end_to_end.lan import V4, Lan
from tests.lab.hosts import TOOLS, needs
from tests.manual.pages import blocks
from tests.waiting import at_leisure, until

pytestmark = [
    pytest.mark.netns,
    pytest.mark.timeout(900),
    needs(*TOOLS, "patroni", "etcd", "pg_ctlcluster", "psql", "setpriv"),
]

RECIPE, CLIENT_COMMAND = blocks("docs/guides/database-primary.md")
CHECK_SECONDS = 3 * 0.5
"""The recipe's `can_run_failures` times its `check_interval`."""
GRACE = "15s"
CLIENT = "192.0.2.100"
AS_POSTGRES = ("setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups")


def address_of(node):
    return f"192.0.2.{node.node_id[1:]}"


class Database:
    """Patroni on each node. etcd and the chat for the alerts are on the client."""

    def __init__(self, lan: Lan, directory: Path, on_client: ThreadPoolExecutor) -> None:
        self._lan = lan
        self._directory = directory
        self._on_client = on_client

    def start(self):
        self._lan.client.keep(
            "etcd",
            f"--data-dir={self._directory / 'etcd'}",
            f"--listen-client-urls=http://{CLIENT}:2379",
            f"--advertise-client-urls=http://{CLIENT}:2379",
        )
        self._directory.chmod(0o755)
        for node, host in self._lan.hosts.items():
            home = self._directory / f"postgres-{node.node_id}"
            home.mkdir()
            shutil.chown(home, "postgres")
            config = home / "patroni.yml"
            config.write_text(json.dumps(self._settings(node, home)))
            # A killed PostgreSQL would leave its shared memory on the machine.
            argv = ("unshare", "--ipc", *AS_POSTGRES, "env", "-i", "patroni", str(config))
            host.keep(*argv, output=home / "log")
        self.await_replicas()

    def _settings(self, node, home):
        programs = max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent
        return {
            "scope": "shop",
            "name": node.node_id,
            "etcd3": {"host": f"{CLIENT}:2379"},
            "restapi": {"listen": "0.0.0.0:8008", "connect_address": f"{address_of(node)}:8008"},
            "bootstrap": {"dcs": {"ttl": 30, "loop_wait": 2}, "initdb": ["no-sync"]},
            "watchdog": {"mode": "off"},
            "postgresql": {
                "listen": "0.0.0.0:5432",
                "connect_address": f"{address_of(node)}:5432",
                "bin_dir": str(programs),
                "data_dir": str(home / "data"),
                "pgpass": str(home / "pgpass"),
                "pg_hba": ["host all all all trust", "host replication all all trust"],
                "basebackup": {"checkpoint": "fast"},
                "authentication": {
                    "superuser": {"username": "postgres"},
                    "replication": {"username": "replicator", "password": "test"},
                },
                "parameters": {"unix_socket_directories": "", "dynamic_shared_memory_type": "sysv"},
            },
        }

    def _get(self, node, path):
        """Return Patroni's answer if its status is 200."""

        def get():
            connection = HTTPConnection(address_of(node), 8008, timeout=2)
            try:
                connection.request("GET", path)
                answer = connection.getresponse()
                return json.load(answer) if answer.status == 200 else None
            except OSError:
                return None
            finally:
                connection.close()

        return self._on_client.submit(get).result()

    def primary(self, among):
        return next((node for node in among if self._get(node, "/primary")), None)

    def await_replicas(self):
        def are_ready():
            members = (self._get(self._lan.nodes[0], "/cluster") or {}).get("members", [])
            timelines = {each.get("timeline") for each in members}
            return len(timelines) == 1 and [each.get("lag") for each in members].count(0) == 2

        at_leisure(are_ready, "both replicas have caught up", 120)

    def begin_switchover(self, to):
        config = str(self._directory / "postgres-n1/patroni.yml")
        words = ("switchover", "--force", f"--candidate={to.node_id}")
        return self._lan.client.start("patronictl", "-c", config, *words)

    def query(self, statement):
        """Run a statement with the manual's client command. Return "" if that fails."""
        *words, _ = shlex.split(CLIENT_COMMAND.text)
        return self._lan.client.run(*words, statement, "-At", check=False).strip()


@pytest.fixture
def site(workdir):
    (service,) = YAML(typ="safe").load(RECIPE.text)["services"]
    chat = WebServer(CLIENT)
    with (
        Lan(workdir, [service | {"role_grace": GRACE}]) as lan,
        ThreadPoolExecutor(1, initializer=lan.client.move_thread_here) as on_client,
        ExitStack() as stack,
    ):
        on_client.submit(stack.enter_context, chat).result()
        channels = Channels(
            cluster="shop", channels=(Channel("chat", "Mattermost", chat.chat_url),)
        )
        (workdir / "alerts.json").touch(0o600)
        (workdir / "alerts.json").write_bytes(channels.encode())
        database = Database(lan, workdir, on_client)
        database.start()
        lan.form()
        yield lan, database, chat


def seconds_to_follow(lan, database, among):
    """Return the next primary, and the time from its promotion until a client has written."""
    primary = until(lambda: database.primary(among), "a promotion", 90, max_pause=0.05)
    promoted_at = time.monotonic()
    until(lambda: lan.has(primary, V4), "the address follows", max_pause=0.05)
    until(lambda: database.query("insert into orders default values"), "a client writes")
    return primary, time.monotonic() - promoted_at


def test_the_address_follows_ten_switchovers_and_a_crash(site):
    lan, database, chat = site
    until(lambda: database.query("create table orders (id serial)"), "a client writes")
    primary = database.primary(lan.nodes)
    for step in (1, 2, 1, 2, 1, 2, 1, 1, 1, 1):  # Back and forth, and then around.
        successor = lan.nodes[(lan.nodes.index(primary) + step) % 3]
        with database.begin_switchover(successor) as command:
            primary, seconds = seconds_to_follow(lan, database, [successor])
            command.communicate()
        print(f"switchover to {primary.node_id}: {seconds:.2f} s")
        assert seconds <= CHECK_SECONDS + 2
        database.await_replicas()
        assert [node for node in lan.nodes if lan.has(node, V4)] == [primary]
        for node in lan.nodes:
            checked = node.cli("cluster", "status", "--check")
            assert checked.returncode == 0, checked.stdout + checked.stderr
    assert database.query("select count(*) from orders") == "10"
    assert chat.posts == []

    lan.kill_all(primary)
    lan.connect(primary, clients=False, members=False)
    replicas = [node for node in lan.nodes if node is not primary]
    until(lambda: any(lan.has(node, V4) for node in replicas), "a replica has the address")
    assert database.query("select 1") == ""
    at_leisure(lambda: "role_vacant" in str(replicas[0].status()["faults"]), "a fault", 30)
    checked = replicas[0].cli("cluster", "status", "--check")
    assert "no reachable node has the role" in checked.stdout + checked.stderr
    primary, seconds = seconds_to_follow(lan, database, replicas)
    print(f"failover to {primary.node_id}: {seconds:.2f} s")
    assert seconds <= CHECK_SECONDS + 2
    at_leisure(lambda: "is down" in "".join(chat.posts), "the channel carries a real fault", 60)
