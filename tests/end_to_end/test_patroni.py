"""The manual's recipe for a database's primary, with Debian's Patroni, PostgreSQL and etcd."""

import json
import shlex
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from nefia.config.alert_channels import Channel, Channels
from tests.alerts.servers import WebServer
from tests.end_to_end.dual_stack import dual_stack_site
from tests.lab.hosts import TOOLS, Host, needs
from tests.lab.network import VIRTUAL_IP
from tests.lab.site import Site
from tests.lab.virtual_ip_watch import lists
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


class Database:
    """Patroni on each node. etcd and the chat for the alerts are on the client."""

    def __init__(self, site: Site, client: Host, on_client: ThreadPoolExecutor) -> None:
        self._site = site
        self._client = client
        self._directory = site.directory
        self._on_client = on_client

    def start(self):
        self._client.keep(
            "etcd",
            f"--data-dir={self._directory / 'etcd'}",
            f"--listen-client-urls=http://{CLIENT}:2379",
            f"--advertise-client-urls=http://{CLIENT}:2379",
        )
        self._directory.chmod(0o755)
        for node in self._site.machines:
            home = self._directory / f"postgres-{node.node_id}"
            home.mkdir()
            shutil.chown(home, "postgres")
            config = home / "patroni.yml"
            config.write_text(json.dumps(self._settings(node, home)))
            # A killed PostgreSQL would leave its shared memory on the machine.
            argv = ("unshare", "--ipc", *AS_POSTGRES, "env", "-i", "patroni", str(config))
            node.host.keep(*argv, output=home / "log")
        self.await_replicas()

    def _settings(self, node, home):
        programs = max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent
        return {
            "scope": "shop",
            "name": node.node_id,
            "etcd3": {"host": f"{CLIENT}:2379"},
            "restapi": {"listen": "0.0.0.0:8008", "connect_address": f"{node.ip}:8008"},
            "bootstrap": {"dcs": {"ttl": 30, "loop_wait": 2}, "initdb": ["no-sync"]},
            "watchdog": {"mode": "off"},
            "postgresql": {
                "listen": "0.0.0.0:5432",
                "connect_address": f"{node.ip}:5432",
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
            connection = HTTPConnection(node.ip, 8008, timeout=2)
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
            members = (self._get(self._site.machines[0], "/cluster") or {}).get("members", [])
            timelines = {each.get("timeline") for each in members}
            return len(timelines) == 1 and [each.get("lag") for each in members].count(0) == 2

        at_leisure(are_ready, "both replicas have caught up", 120)

    def begin_switchover(self, to):
        config = str(self._directory / "postgres-node-1/patroni.yml")
        words = ("switchover", "--force", f"--candidate={to.node_id}")
        return self._client.start("patronictl", "-c", config, *words)

    def query(self, statement):
        """Run a statement with the manual's client command. Return "" if that fails."""
        *words, _ = shlex.split(CLIENT_COMMAND.text)
        return self._client.run(*words, statement, "-At", check=False).strip()


@pytest.fixture
def shop(workdir):
    (service,) = YAML(typ="safe").load(RECIPE.text)["services"]
    chat = WebServer(CLIENT)
    with dual_stack_site(workdir) as site:
        client = site.add_host(100)
        on_client = site.add(ThreadPoolExecutor(1, initializer=client.move_thread_here))
        on_client.submit(site.add, chat).result()
        channels = Channels(
            cluster="shop", channels=(Channel("chat", "Mattermost", chat.chat_url),)
        )
        for node in site.machines:
            (node.directory / "alerts.json").touch(0o600)
            (node.directory / "alerts.json").write_bytes(channels.encode())
        database = Database(site, client, on_client)
        database.start()
        site.form(service | {"role_grace": GRACE})
        site.add_client(VIRTUAL_IP)
        yield site, database, chat


def seconds_to_follow(site, database, among):
    """Return the next primary, and the time from its promotion until a client has written."""
    primary = until(lambda: database.primary(among), "a promotion", 90, max_pause=0.05)
    promoted_at = time.monotonic()
    until(lambda: lists(primary, VIRTUAL_IP), "the address follows", max_pause=0.05)
    until(lambda: database.query("insert into orders default values"), "a client writes")
    return primary, time.monotonic() - promoted_at


def test_the_address_follows_ten_switchovers_and_a_crash(shop):
    site, database, chat = shop
    until(lambda: database.query("create table orders (id serial)"), "a client writes")
    primary = database.primary(site.machines)
    for step in (1, 2, 1, 2, 1, 2, 1, 1, 1, 1):  # Back and forth, and then around.
        successor = site.machines[(site.machines.index(primary) + step) % 3]
        with database.begin_switchover(successor) as patronictl:
            primary, seconds = seconds_to_follow(site, database, [successor])
            patronictl.communicate()
        print(f"switchover to {primary.node_id}: {seconds:.2f} s")
        assert seconds <= CHECK_SECONDS + 2
        database.await_replicas()
        assert [node for node in site.machines if lists(node, VIRTUAL_IP)] == [primary]
        for node in site.machines:
            node.ok("cluster", "status", "--check")
    assert database.query("select count(*) from orders") == "10"
    assert chat.posts == []

    primary.switch_off()
    replicas = site.powered
    until(lambda: any(lists(node, VIRTUAL_IP) for node in replicas), "a replica has the address")
    assert database.query("select 1") == ""
    at_leisure(lambda: "role_vacant" in str(replicas[0].status()["faults"]), "a fault", 30)
    checked = replicas[0].cli("cluster", "status", "--check")
    assert "no reachable node has the role" in checked.stdout + checked.stderr
    primary, seconds = seconds_to_follow(site, database, replicas)
    print(f"failover to {primary.node_id}: {seconds:.2f} s")
    assert seconds <= CHECK_SECONDS + 2
    at_leisure(lambda: "is down" in "".join(chat.posts), "the channel carries a real fault", 60)
