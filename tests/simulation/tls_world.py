"""The daemon simulator's cluster with mTLS, and with the daemon's `Provisioner` on each node.

TLS is real, over the network in memory. Each machine has a real directory with nefia.yaml, its
certificates and two scripts. Writes there survive a crash, but a daemon may die, or its disk fail,
before any rename.
"""

import errno
import json
import os
import secrets
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from functools import cache, partialmethod
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import AsyncMock, patch

import trio
from attrs import define

from nefia.admin.actions.session import SessionLifetimes
from nefia.base.errors import NefiaError, NoLeader, Permission
from nefia.config import Config, load
from nefia.config.parsing import services_block
from nefia.config.push import bundle
from nefia.config.schema.top_level import tls_files
from nefia.daemon.daemon import make_dispatcher
from nefia.daemon.startup import finish_push
from nefia.node.node import Node
from nefia.provisioning.clocks_and_io import Surroundings
from nefia.provisioning.provisioner import Provisioner
from nefia.provisioning.reloader import CredentialsReloader
from nefia.tls import connection, context
from nefia.tls.keystore import CA, CERT, KEY, TlsFiles, tls_paths
from nefia.tls.openssl import SSL, crypto, ec, ed25519, x509
from tests.net.net_memory import NodeNetwork
from tests.node.cluster import PausableClock, Process
from tests.simulation.checkers import Violation
from tests.simulation.daemon_journal import Journal
from tests.simulation.daemon_scenario import Scenario
from tests.simulation.daemon_world import DAY_MS, World

SCRIPTS = ("a.sh", "b.sh")
Edition = tuple[str, ...]
"""What a push gives all servers: the content of each script, and a variable in nefia.yaml."""


class Killed(BaseException):
    """The process has died in the middle of its work on files."""


@define
class Machine:
    name: str
    directory: Path
    config: Config = None
    credentials: CredentialsReloader = None
    provisioner: Provisioner = None
    """Like the two before it, that of the latest process."""

    @property
    def etc(self) -> Path:
        return self.directory / "etc"

    @property
    def path(self) -> Path:
        return self.etc / "nefia.yaml"

    @property
    def files(self) -> TlsFiles:
        return TlsFiles(self.etc / CERT, self.etc / KEY, self.etc / CA)

    def load(self) -> Config:
        state_dir = str(self.directory / "state")
        try:
            return load(self.path, state_dir=state_dir, environ={}, is_root=os.geteuid() == 0)
        except NefiaError as error:
            raise Violation(f"the files of {self.name} are invalid: {error.message}") from None

    def configure(self, edition: Edition | None) -> None:
        """Write nefia.yaml and the scripts, as the operator does. A witness has no edition."""
        address = f"{self.name}:9700"
        cluster = {"enabled": True, "node_id": self.name, "tls_enabled": True}
        cluster |= {"bind_addr": address, "advertise_addr": address} | tls_paths(self.etc)
        text = f"cluster: {json.dumps(cluster)}\n"
        if edition is not None:
            text += "services:\n"
            for script, content in zip(SCRIPTS, edition, strict=False):
                (self.etc / script).write_text(content)
                (self.etc / script).chmod(0o755)
                run, env = [str(self.etc / script)], {"EDITION": edition[-1]}
                service = {"name": script[0], "kind": "command", "run": run, "env": env}
                text += f"  - {json.dumps(service)}\n"
        self.path.write_text(text)

    def edition(self, config: Config) -> Edition:
        scripts = [Path(service.run[0]).read_text() for service in config.services]
        return (*scripts, dict(config.services[0].env)["EDITION"])


class SimulatedSurroundings(Surroundings):
    def __init__(self, world: TlsWorld, name: str) -> None:
        super().__init__(world.clocks[name])
        self._world, self._name = world, name

    def utc(self) -> datetime:
        return self._world.utc()

    async def in_thread(
        self,
        function: Callable[..., Any],
        *arguments: object,
        limiter: trio.CapacityLimiter | None = None,
    ) -> Any:
        world = self._world
        async with limiter or trio.CapacityLimiter(1):
            await self.sleep(world.file_seconds(self._name))
            try:
                with world.using_files(self._name):
                    result = function(*arguments)
            except OSError as error:
                raise Permission(str(error)) from None
            except Killed:
                world.bring_down(self._name)
                world.revive_later(self._name)
                await trio.sleep_forever()
            await self.sleep(world.file_seconds(self._name))
            return result

    async def listen(self, host: str, port: int) -> tuple[Sequence[trio.abc.Listener], int]:
        return await NodeNetwork(self._world.network, self._name).listen(f"{host}:{port}"), port


class _Holds:
    """Stands in for `ServiceCluster.holds`, so that a missing push holds the services back."""

    def __init__(self, world: TlsWorld) -> None:
        self._world = world

    def __getitem__(self, name: str) -> str:
        return self._world.machines[name].provisioner.hold()


class TlsWorld(World):
    """`rename_risk` is the chance of a crash, and that of an error, before each rename of a daemon.

    The hooks are called with a machine: when its daemon starts, when it puts its nefia.yaml in
    force, and after each use of its files.
    """

    def __init__(
        self, nursery: trio.Nursery, scenario: Scenario, journal: Journal, directory: Path
    ) -> None:
        self.clocks: dict[str, PausableClock] = {}
        super().__init__(nursery, scenario, journal)
        self.machines = {name: Machine(name, directory / name) for name in self.names}
        self.directory = directory
        self.rename_risk = 0.0
        self.on_start = self.on_loaded = self.on_files = lambda machine: None
        self.on_answer: Callable[[str, dict, dict], None] = lambda name, request, result: None
        self.on_request: Callable[[str, dict], None] = lambda name, request: None
        self._using_files = ""
        self.network.of = lambda name: self.machines[name].credentials.network
        self.services.holds = _Holds(self)
        self._start_services, self.started = self.started, self._started

    # Clocks.

    def utc(self) -> datetime:
        """Read the wall clock of the current task's machine."""
        return datetime.fromtimestamp(self.journal.wall_ns() / 1e9, UTC)

    @property
    def datetime(self) -> type[datetime]:
        """Replaces that class for the commands and for OpenSSL's callback."""
        return type("datetime", (datetime,), {"now": staticmethod(lambda _: self.utc())})

    def new_clock(self, name: str) -> PausableClock:
        """A process has one clock, which its provisioner needs before its node does."""
        return self.clocks.pop(name, None) or super().new_clock(name)

    # Processes.

    async def bring_up(self, name: str) -> None:
        if self.machines[name].path.exists():
            await super().bring_up(name)

    async def start(self, name: str, **options: Any) -> Process:
        machine = self.machines[name]
        finish_push(machine.path)
        (machine.directory / "state").mkdir(mode=0o700, exist_ok=True)
        machine.config = machine.load()
        self.on_loaded(machine)
        self.clocks[name] = clock = super().new_clock(name)
        outside = SimulatedSurroundings(self, name)

        def node() -> Node:
            if name not in self.up or self.up[name].clock is not clock:
                raise NoLeader("the daemon is not running")
            return self.up[name].node

        async def reload(on_applied: Callable[[], None]) -> bool:
            machine.config = await outside.in_thread(self._reload, machine)
            on_applied()
            return True

        files, inner = tls_files(machine.config.cluster), NodeNetwork(self.network, name)
        machine.credentials = CredentialsReloader(outside, files, name, inner, node)
        machine.provisioner = Provisioner(
            outside, lambda: machine.config, node, machine.credentials, reload, AsyncMock()
        )
        return await super().start(name, **options)

    def _reload(self, machine: Machine) -> Config:
        machine.config = machine.load()
        self.on_loaded(machine)
        return machine.config

    def _started(self, process: Process) -> None:
        machine, lifetimes = self.machines[process.name], SessionLifetimes(DAY_MS, DAY_MS)
        parts = machine.provisioner
        process.actions = make_dispatcher(process.node, lifetimes, process.requeuer, parts)
        process.node.conditions.add_source(machine.credentials.warnings)
        process.node.conditions.add_source(parts.remarks)
        self._start_services(process)
        self.on_start(machine)

    async def _run_node(self, process: Process, listeners: Sequence[Any]) -> None:
        machine = self.machines[process.name]
        listeners[0].address = self.addresses[process.name]
        await trio.lowlevel.checkpoint_if_cancelled()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(machine.credentials.run)
            machine.provisioner.start(nursery)
            machine.provisioner.start_beside_node(process.node, nursery)
            await super()._run_node(process, listeners)

    async def serve(self, name: str, request: dict[str, Any]) -> bytes:
        self.on_request(name, request)
        line = await super().serve(name, request)
        if (answer := json.loads(line))["ok"]:
            self.on_answer(name, request, answer["result"])
        return line

    def wipe(self, name: str) -> None:
        """Replace a machine by an empty one."""
        self.journal.record(name, "is wiped")
        self.bring_down(name)
        self.new_disk(name)
        shutil.rmtree(self.machines[name].directory, ignore_errors=True)
        self.machines[name] = Machine(name, self.machines[name].directory)

    # Files.

    def file_seconds(self, name: str) -> float:
        seconds = self.scenario.write_seconds * self.random.uniform(0.1, 2.0)
        return seconds * (self.random.uniform(5, 50) if name in self.slow else 1)

    @contextmanager
    def using_files(self, name: str) -> Iterator[None]:
        self._using_files = name
        try:
            yield
        finally:
            self._using_files = ""
            self.on_files(self.machines[name])

    def _rename(self, path: Path, target: Path) -> None:
        if self._using_files and (draw := self.random.random()) < 2 * self.rename_risk:
            what = "crashes" if draw < self.rename_risk else "fails"
            self.journal.record(self._using_files, f"{what} before it renames {target.name}")
            self.journal.count(f"fault {what} before a rename")
            raise Killed if what == "crashes" else OSError(errno.EIO, "Input/output error")
        os.rename(path, target)

    # What would come from the real machine.

    def _verify(
        self, end: SSL.Connection, certificate: crypto.X509, error: int, depth: int, ok: int
    ) -> bool:
        codes, now = SSL.X509VerificationCodes, self.utc()
        shown = connection.describe(certificate.to_cryptography())
        if error in (codes.OK, codes.ERR_CERT_NOT_YET_VALID, codes.ERR_CERT_HAS_EXPIRED):
            error = codes.ERR_CERT_HAS_EXPIRED if now > shown.not_after else codes.OK
            error = codes.ERR_CERT_NOT_YET_VALID if now < shown.not_before else error
        return connection.verify_certificate(end, certificate, error, depth, ok)

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """Draw keys from the seed, judge certificates by simulated time, and watch renames."""
        random = Random(f"keys {self.scenario.seed}")
        sign, signer = x509.CertificateBuilder.sign, ed25519.Ed25519PrivateKey
        place = bytes(self.directory)  # Its name differs between two runs of a seed.
        replaced = [
            (
                ec,
                "generate_private_key",
                lambda c: ec.derive_private_key(random.getrandbits(255), c),
            ),
            (signer, "generate", lambda: signer.from_private_bytes(random.randbytes(32))),
            (os, "urandom", random.randbytes),
            (secrets, "token_bytes", random.randbytes),
            (bundle, "sha256", lambda data: sha256(data.replace(place, b""))),
            (x509, "random_serial_number", lambda: 1 << 150 | random.getrandbits(150)),
            (x509.CertificateBuilder, "sign", partialmethod(sign, ecdsa_deterministic=True)),
            (context, "verify_certificate", self._verify),
            (connection, "datetime", self.datetime),
            (Path, "rename", lambda path, target: self._rename(path, target)),
            (services_block, "_parse", cache(services_block._parse)),  # Only for speed.
            (connection, "describe", cache(connection.describe)),  # Likewise.
            (os, "fsync", lambda _: None),
        ]
        with ExitStack() as stack:
            for owner, name, replacement in replaced:
                stack.enter_context(patch.object(owner, name, replacement))
            yield
