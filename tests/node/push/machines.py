"""Nodes in simulated time that take part in pushes, each with a real configuration directory."""

import os
from functools import partial
from pathlib import Path

import pytest
import trio
from attrs import Factory, define

from nefia.admin.actions.dispatcher import Dispatcher
from nefia.admin.actions.session import SessionLifetimes
from nefia.api.pushes import ConfigCheck, ConfigPush
from nefia.base.errors import NefiaError, OutcomeUnknown
from nefia.base.streams import PeerCertificate
from nefia.config import Config, load
from nefia.config.push.amendments import amended
from nefia.config.push.bundle import KIND, Origin, check_audience, digest_of, pack, repack
from nefia.config.push.history import History
from nefia.config.push.rollback import for_rollback
from nefia.daemon.startup import finish_push
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.push.receiver import Receiver
from nefia.provisioning.push.sender import Sender
from nefia.provisioning.statements import Statements
from nefia.services.embedded import EmbeddedService
from nefia.services.factory import ServiceFactory
from nefia.state.cluster.statements import encode_statement
from nefia.tls import operator_key
from nefia.tls.keystore import OPERATOR_PIN, write_files
from tests.node.cluster import Cluster, Process

SALT, USER = b"sixteen bytes...", "alice"


@define
class Daemon:
    path: Path
    config: Config = None
    receiver: Receiver = None
    sender: Sender = None
    scope: trio.CancelScope = None
    load_seconds: float = 0
    refresh_seconds: float = 0
    is_valid: bool = True
    reread_paths: list[Path] = Factory(list)

    def load(self):
        state_dir = str(self.path.parent.with_name("state"))
        return load(self.path, state_dir=state_dir, environ={}, is_root=os.geteuid() == 0)

    async def reload(self, on_applied):
        if self.load_seconds:
            await trio.sleep(self.load_seconds)
        if not self.is_valid:
            return False
        self.config = self.load()
        on_applied()
        await trio.sleep(self.refresh_seconds)
        return True

    async def reread(self, paths):
        self.reread_paths += paths


class UnfencedService(EmbeddedService):
    def must_be_gone_by(self, when):
        """The kernel's timer knows nothing of simulated time."""


class Machines(Cluster):
    """`starts` records each start of the service, with its node and the content of its script."""

    def __init__(self, nursery, directory):
        super().__init__(nursery)
        self.started = self._add_parts
        self.root = directory
        self.keys = operator_key.new_files()
        self.daemons: dict[str, Daemon] = {}
        self.starts: list[tuple[str, str]] = []

    def directory(self, name):
        return self.root / name / "etc"

    def edit(self, name, script):
        """Give the node a service whose script is `script`."""
        directory = self.directory(name)
        (directory / "job.sh").write_text(script)
        (directory / "job.sh").chmod(0o755)
        service = f"{{name: job, kind: command, run: [{directory}/job.sh]}}"
        (directory / "nefia.yaml").write_text(f"# This is {name}.\nservices:\n  - {service}\n")

    def script(self, name):
        path = self.directory(name) / "job.sh"
        return path.read_text() if path.exists() else ""

    def files(self):
        return {path: path.read_bytes() for path in self.root.rglob("*") if path.is_file()}

    def versions(self):
        servers = sorted(self.up.keys() - self.witnesses)
        return [self.daemons[name].receiver.in_force.number for name in servers]

    def _add_parts(self, process: Process):
        name, node = process.name, process.node
        directory = self.directory(name)
        if not directory.exists():
            is_witness = name in self.witnesses
            write_files(
                directory, {OPERATOR_PIN: self.keys[OPERATOR_PIN]} if is_witness else self.keys
            )
            directory.chmod(0o755)
            (directory / "nefia.yaml").write_text(f"# This is {name}.\n")
            directory.with_name("state").mkdir(mode=0o700)
            if not is_witness:
                self.edit(name, "first")
        daemon = self.daemons[name] = Daemon(directory / "nefia.yaml", scope=trio.CancelScope())
        finish_push(daemon.path)
        daemon.config = daemon.load()
        node.certificate_of = partial(self._certificate_of, node)
        outside = Surroundings(process.clock)
        statements = Statements(outside, directory, lambda: node)
        parts = outside, lambda: daemon.config, lambda: node, statements
        daemon.receiver = Receiver(*parts, daemon.reload, daemon.reread)
        daemon.sender = Sender(*parts, daemon.receiver)
        process.actions = Dispatcher(
            node, SessionLifetimes(1, 1), features=[lambda _: [statements]]
        )
        self.nursery.start_soon(self._run_parts, process, daemon, statements)

    def _certificate_of(self, node, name):
        """The network in memory has no TLS."""
        if name == node.replica.raft.node_id or node._mesh.met(name):
            return PeerCertificate(frozenset([name]), name, is_witness=name in self.witnesses)
        return None

    async def _run_parts(self, process, daemon, statements):
        async def serve(*_):
            self.starts.append((process.name, self.script(process.name)))
            await trio.sleep_forever()

        with daemon.scope:
            async with trio.open_nursery() as nursery:
                ServiceFactory(
                    process.node,
                    (),
                    guard=None,
                    clock=process.clock,
                    network=None,
                    nursery=nursery,
                    own=[UnfencedService("job", serve, nursery, end=lambda: None)],
                    hold=lambda: daemon.receiver.why_behind(),
                    is_installing=lambda: daemon.receiver.is_installing and daemon.is_valid,
                    is_catching_up=lambda: daemon.receiver.is_catching_up(),
                )
                for part in (statements, daemon.receiver, daemon.sender):
                    nursery.start_soon(part.run)

    def crash(self, name):
        self.daemons[name].scope.cancel()
        super().crash(name)

    # The command's side.

    def history(self, name):
        return History(self.daemons[name].path, self.up[name].node.cluster_id)

    def signed(self, name, version, *, is_check=False, rollback_of=""):
        cluster_id, origin = self.up[name].node.cluster_id, Origin(USER, name, rollback_of)
        audience = check_audience(cluster_id) if is_check else cluster_id
        if rollback_of:
            history = self.history(name)
            kept = history.bundle(history.find(rollback_of))
            kept = for_rollback(self.daemons[name].config, history, kept)
            data = repack(kept, SALT, origin)
        else:
            data = pack(self.daemons[name].load(), SALT, origin)
        return operator_key.sign(self.directory(name), audience, KIND, version, digest_of(data))

    async def check(self, name, rollback_of="", force=False):
        statement = self.signed(name, 1, is_check=True, rollback_of=rollback_of)
        asked = ConfigCheck(encode_statement(statement), SALT.hex(), USER, rollback_of, force)
        return await self._call(name, partial(self.daemons[name].sender.check, asked))

    async def send(self, name, statement, rollback_of="", force=False):
        asked = ConfigPush(encode_statement(statement), SALT.hex(), USER, rollback_of, force)
        return await self._call(name, partial(self.daemons[name].sender.push, asked))

    async def push(self, name, rollback_of="", force=False):
        checked = await self.check(name, rollback_of, force)
        statement = self.signed(name, checked.version, rollback_of=rollback_of)
        return await self.send(name, statement, rollback_of, force)

    async def push_script(self, name, script, force=False):
        self.edit(name, script)
        return await self.push(name, force=force)

    async def amend(self, name, path, version):
        """Push the version in force with this file, as `alerts add` does. Return the check."""
        daemon, history = self.daemons[name], self.history(name)
        data = repack(amended(daemon.config, history, path), SALT, Origin(USER, name))

        def signed(audience):
            signed = operator_key.sign(
                self.directory(name), audience, KIND, version, digest_of(data)
            )
            return encode_statement(signed), SALT.hex(), USER

        with history.store.staging(digest_of(data), data):
            check = ConfigCheck(*signed(check_audience(history.cluster_id)), is_staged=True)
            checked = await daemon.sender.check(check)
            await daemon.sender.push(ConfigPush(*signed(history.cluster_id), is_staged=True))
        return checked

    async def _call(self, name, function):
        process = self.up[name]
        with trio.CancelScope() as call:
            process.calls.add(call)
            try:
                return await function()
            except NefiaError:
                if self.up.get(name) is process:
                    raise
        raise OutcomeUnknown("the daemon ended")


@pytest.fixture
async def machines(nursery, open_directory, monkeypatch):
    async def without_thread(function, *arguments, **_):
        await trio.sleep(0.001)
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    return Machines(nursery, open_directory)


@pytest.fixture
async def three(machines):
    await machines.form("n1", "n2", "n3")
    await machines.until(lambda: machines.starts)
    return machines
