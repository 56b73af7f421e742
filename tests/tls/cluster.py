"""Three daemons on simulated time, with real files, real TLS and an operator key."""

import json
import shutil
import tempfile
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest
import trio

from nefia.base.errors import NefiaError
from nefia.cli.cert import rotation
from nefia.cli.framework import Setup
from nefia.config import load
from nefia.daemon import daemon as daemon_module
from nefia.node.replication.forwarding import result_of
from nefia.tls import operator_key
from nefia.tls.certificates import CA_LIFETIME, make_ca, make_node
from nefia.tls.credentials import load_credentials
from nefia.tls.keystore import (
    CA,
    CA_KEY,
    CERT,
    KEY,
    OPERATOR_PIN,
    TlsFiles,
    tls_paths,
    write_files,
)
from nefia.tls.own_ca import key_of
from tests.daemon.simulated import simulated_machine
from tests.processes import free_ports
from tests.simulation.blocking import run_blocking
from tests.waiting import LIMIT_SECONDS

LIFETIME = timedelta(days=100)
DUE = timedelta(days=60)
"""The age of a certificate that is due for renewal."""
LONG_LEASE = {"heartbeat_timeout": "10s", "election_timeout": "10s", "leader_lease": "5s"}
"""Few heartbeats make simulated time cheap."""


def ago(age):
    return datetime.now(UTC) - age


def new_ca(name="nefia node-1"):
    return make_ca(name, CA_LIFETIME, ago(LIFETIME))


def write_credentials(directory, ca, node_id, age=timedelta()):
    pair = make_node(ca, node_id, LIFETIME, ago(age))
    files = {CA: ca.certificate, CERT: pair.certificate, KEY: pair.key}
    write_files(directory, files, replace=True)
    return TlsFiles(directory / CERT, directory / KEY, directory / CA)


async def soon(condition):
    """Wait for `condition`, asking less often than `eventually` because it reads files."""
    deadline = trio.current_time() + LIMIT_SECONDS
    while not condition():
        assert trio.current_time() < deadline, f"not within {LIMIT_SECONDS:g} s: {condition}"
        await trio.sleep(0.25)


class Member:
    def __init__(self, cluster, node_id, port, age):
        self.id, self.address = node_id, f"127.0.0.1:{port}"
        self.directory = cluster.directory / node_id
        self.files = write_credentials(self.directory, cluster.ca, node_id, age)
        self.daemon = None
        self._nursery = cluster.nursery
        self.setup = Setup()
        self.setup.config = str(self.directory / "nefia.yaml")
        self.configure()

    def configure(self, **more):
        cluster = {"enabled": True, "node_id": self.id, "tls_enabled": True, **more}
        cluster |= {"bind_addr": self.address, "advertise_addr": self.address}
        cluster["raft"] = LONG_LEASE
        config = {"state_dir": str(self.directory / "state")}
        config["cluster"] = cluster | tls_paths(self.directory)
        Path(self.setup.config).write_text(json.dumps(config))

    async def start(self):
        config = load(Path(self.setup.config), state_dir=None, environ={}, is_root=False)
        daemon, self._ended = daemon_module.Daemon(config), trio.Event()

        async def run(task_status):
            async with daemon.opened() as nursery:
                await daemon.start(nursery)
                task_status.started(nursery.cancel_scope)
            self._ended.set()

        self._scope = await self._nursery.start(run)
        self.daemon = daemon

    async def kill(self):
        self.daemon = None
        self._scope.cancel()
        await self._ended.wait()

    async def ask(self, action, **params):
        return result_of(await self.daemon.answer(json.dumps({"action": action} | params).encode()))

    async def rotate_ca(self, confirmed, *without, dry_run=False):
        run = partial(rotation.rotate_ca, self.setup, confirmed, without, dry_run=dry_run)
        await run_blocking(run)

    @property
    def node(self):
        return self.daemon.node

    @property
    def warning(self):
        return self.node.status().warning

    @property
    def credentials(self):
        return load_credentials(self.files, self.id)

    @property
    def key(self):
        return key_of(self.credentials.certificate)

    def contents(self):
        """Return the files beside nefia.yaml, but not the note that each start writes there."""
        files = (path for path in self.directory.iterdir() if path.suffix != ".state-dir")
        return {path.name: path.read_bytes() for path in files if path.is_file()}


class Cluster:
    """`holder` has the CA key. All have the operator key but the last, which only pins it."""

    def __init__(self, directory, nursery, ca, age, holder):
        self.directory, self.nursery, self.ca = directory, nursery, ca
        ports = enumerate(free_ports(3), 1)
        self.members = [Member(self, f"node-{n}", port, age) for n, port in ports]
        keys = operator_key.new_files()
        for member in self.members[:-1]:
            write_files(member.directory, keys)
        write_files(self.members[-1].directory, {OPERATOR_PIN: keys[OPERATOR_PIN]})
        if holder is not None:
            write_files(self.members[holder].directory, {CA_KEY: ca.key})

    async def form(self):
        first, *others = self.members
        for member in self.members:
            await member.start()
        await first.ask("init")
        await self.leader()
        for member in others:
            await first.ask("add_peer", id=member.id, addr=member.address)
        await soon(lambda: all(map(self._knows_all_keys, self.members)))

    def _knows_all_keys(self, member):
        log, commit_index = member.node.replica.raft.log, member.node.replica.raft.commit_index
        known = log.configuration_at(commit_index)[1]
        return len(known.voters) == len(self.members) and all(m.keys for m in known.members)

    @property
    def running(self):
        return [member for member in self.members if member.daemon]

    async def leader(self):
        await soon(lambda: any(member.node.leads for member in self.running))
        return next(member for member in self.running if member.node.leads)

    async def require_connected(self):
        """Show that each running member can open a new connection to each other one."""
        for member in self.running:
            reports = (await member.ask("certificate_survey"))["members"]
            answering = [each["id"] for each in reports if each["report"]]
            assert answering == [each.id for each in self.running], reports


@asynccontextmanager
async def tls_cluster(*, ca=None, age=timedelta(), holder=0, formed=True):
    directory = Path(tempfile.mkdtemp(prefix="nefia-"))  # A socket's path must be short.
    try:
        with simulated_machine():
            async with trio.open_nursery() as nursery:
                cluster = Cluster(directory, nursery, ca or new_ca(), age, holder)
                if formed:
                    await cluster.form()
                yield cluster
                nursery.cancel_scope.cancel()
    finally:
        shutil.rmtree(directory)


async def error_of(call):
    with pytest.raises(NefiaError) as caught:
        await call
    return caught.value
