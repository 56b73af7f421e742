"""The safety properties of pushes, certificates and invitations, checked as things happen."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise, permutations
from typing import Any
from unittest.mock import patch

from attrs import define

from nefia.api.certificates import Progress
from nefia.base.errors import TLSFailed
from nefia.config import Config
from nefia.config.parsing.services_block import services_in
from nefia.config.push import bundle
from nefia.config.push.store import PushStore, Version
from nefia.provisioning.push.receiver import version_of
from nefia.raft.configuration import Configuration
from nefia.raft.quorum import majority
from nefia.state.cluster.statements import decode_statement
from nefia.tls import ca_rotation
from nefia.tls.ca_rotation import RotationPlan, progress_of
from nefia.tls.credentials import Credentials, load_credentials
from tests.node.service_stubs import StubService
from tests.simulation.checkers import Violation, require
from tests.simulation.tls_world import SCRIPTS, Edition, Machine, TlsWorld


@define
class _Seen:
    """What was last seen of one machine. An empty machine that replaces it starts over."""

    machine: Machine
    installed: int = 0
    edited_at: Version | None = None
    """The version that was installed when the operator last edited the files."""
    pems: tuple[bytes, ...] = ()
    loaded: Credentials | None = None
    on_disk: Progress | None = None
    in_memory: Progress | None = None


def installed_on(machine: Machine) -> Version:
    return PushStore(machine.path).installed()


class ProvisioningCheckers:
    def __init__(self, world: TlsWorld) -> None:
        self._world = world
        self.newest = Version()
        """The newest push in the log, even a forged one."""
        self.signed: dict[Version, int] = {}
        """The confirmed pushes, each with the index of the configuration that its sender had."""
        self.acknowledged: dict[int, int] = {}
        """The acknowledged versions, each with the newest term at that time."""
        self.holders: dict[Version, set[str]] = defaultdict(set)
        self.plans: dict[int, RotationPlan] = {}
        self.redeemed: dict[str, str] = {}
        """The key that each token has had certified."""
        self.admissions: Counter[str] = Counter()
        """How often each node may be added: once at the start, or once for each used token."""
        self._committed: set[Version] = set()
        self._editions: dict[bytes, Edition] = {}
        self._seen: dict[str, _Seen] = {}
        world.on_start, world.on_loaded, world.on_files = self._watch, self._loaded, self._trust
        world.on_request, world.on_answer = self._requested, self._answered

    def _of(self, machine: Machine) -> _Seen:
        if machine.name not in self._seen or self._seen[machine.name].machine is not machine:
            self._seen[machine.name] = _Seen(machine)
        return self._seen[machine.name]

    def configurations(self) -> list[Configuration]:
        """Return the committed configurations, oldest first."""
        checkers = self._world.checkers
        keys = [key for key in checkers.configurations if key[0] in checkers.entries]
        return [checkers.configurations[key] for key in sorted(keys) if checkers._is_decided(key)]

    @contextmanager
    def in_place(self) -> Iterator[None]:
        pack, repack, keep, start = bundle.pack, bundle.repack, PushStore.keep, StubService.start

        def packed(config: Config, *arguments: Any, **options: Any) -> bytes:
            data = pack(config, *arguments, **options)
            machine = self._world.machines[config.node_id]
            self._editions[bundle.digest_of(data)] = machine.edition(config)
            return data

        def repacked(old: bundle.Bundle, *arguments: Any) -> bytes:
            data = repack(old, *arguments)
            scripts = [old.files[f"{old.directory}/{name}"].content.decode() for name in SCRIPTS]
            variable = services_in(old.services)[0]["env"]["EDITION"]
            self._editions[bundle.digest_of(data)] = (*scripts, variable)
            self._world.journal.count("rollbacks packed")
            return data

        def kept(store: PushStore, version: Version, data: bytes) -> None:
            keep(store, version, data)
            self.holders[version].add(store._directory.parent.parent.name)

        async def started(service: StubService, tenure: Any) -> None:
            self._service_starts(service._guard.node, tenure.term)
            await start(service, tenure)

        with (
            patch.object(bundle, "pack", packed),
            patch.object(bundle, "repack", repacked),
            patch.object(PushStore, "keep", kept),
            patch.object(StubService, "start", started),
        ):
            yield

    # Pushes.

    def edits(self, machine: Machine) -> None:
        self._of(machine).edited_at = installed_on(machine)

    def _requested(self, name: str, request: dict[str, Any]) -> None:
        if request["action"] == "config_push":
            for signed in filter(None, (request["statement"], request.get("fallback"))):
                version = version_of(decode_statement(signed))
                self.signed[version] = self._world.up[name].raft.log.configuration_index

    def _answered(self, name: str, request: dict[str, Any], result: dict[str, Any]) -> None:
        if request["action"] != "config_push":
            return
        version = version_of(decode_statement(request["statement"]))
        self.acknowledged[version.number] = max(self._world.checkers.leaders)
        self._world.journal.count("pushes acknowledged")
        require(version.number <= self.newest.number, f"{name} acknowledges what is not committed")
        for other in result["installed"]:
            has = installed_on(self._world.machines[other]).number
            is_member = other in self._world.named()
            require(has >= version.number or not is_member, f"{other} is said to have a push")

    def _watch(self, machine: Machine) -> None:
        process = self._world.up[machine.name]

        def observe() -> None:
            records = process.machine.statements.records
            if (version := version_of(records.get(bundle.KIND))) not in self._committed:
                self._commits(version)
            if (plan := records.get(ca_rotation.KIND)) and plan.version not in self.plans:
                self.plans[plan.version] = RotationPlan.decode(plan.body)
                self._world.journal.count("rotations committed")

        process.node.replica.observers.append(observe)
        self._trust(machine)

    def _commits(self, version: Version) -> None:
        """A push must be stored by a majority of the servers before it is committed."""
        world = self._world
        self._committed.add(version)
        self.newest = max(self.newest, version)
        if version in self.signed:
            since = self.signed[version]
            known = [c for (index, _), c in world.checkers.configurations.items() if index >= since]
            holders, servers = self.holders[version], [c.voters - world.witnesses for c in known]
            is_safe = any(len(holders & each) >= majority(each) for each in servers)
            require(is_safe, f"version {version.number} is committed with only {sorted(holders)}")

    def _loaded(self, machine: Machine) -> None:
        """A node loads only a signed and committed version, whole, and never an older one."""
        name, seen, version = machine.name, self._of(machine), installed_on(machine)
        require(version.number >= seen.installed, f"{name} goes back to version {version.number}")
        self._world.journal.count("pushes installed", version.number > seen.installed)
        seen.installed = version.number
        if not version.number:
            return
        require(name not in self._world.witnesses, f"the witness {name} has installed a push")
        require(version in self.signed, f"{name} has installed what the operator has not signed")
        require(version in self._committed, f"{name} has installed what is not committed")
        has, signed = machine.edition(machine.config), self._editions[version.digest]
        require(
            has == signed or seen.edited_at == version,
            f"{name} loads {has} as version {version.number}, which is {signed}",
        )

    def _service_starts(self, name: str, term: int) -> None:
        """A new leader starts no service with files older than an acknowledged push."""
        due = max((n for n, newest in self.acknowledged.items() if newest < term), default=0)
        has = installed_on(self._world.machines[name]).number
        require(has >= due, f"{name} starts a service with version {has}, and not {due}")

    # Certificates.

    def progress(self, machine: Machine) -> list[Progress]:
        """Return what the machine would load at a start, and what its daemon has loaded."""
        seen, files = self._of(machine), machine.files
        if (pems := (files.cert.read_bytes(), files.ca.read_bytes())) != seen.pems:
            try:
                seen.pems, seen.on_disk = pems, progress_of(load_credentials(files, machine.name))
            except TLSFailed as error:
                raise Violation(f"{machine.name} could not start: {error.message}") from None
        if machine.name not in self._world.up:
            return [seen.on_disk]
        if (loaded := machine.credentials.credentials) is not seen.loaded:
            seen.loaded, seen.in_memory = loaded, progress_of(loaded)
        return [seen.on_disk, seen.in_memory]

    def _trust(self, _: Machine) -> None:
        """Any two members accept each other's certificates, whether or not they restart now."""
        world = self._world
        possible = world.checkers.undecided_configurations()
        members = [m for name, m in world.machines.items() if all(name in c.ids for c in possible)]
        found = {m.name: self.progress(m) for m in members if possible and m.path.exists()}
        for one, other in permutations(found, 2):
            is_trusted = all(a.issuer in b.trusted for a in found[one] for b in found[other])
            require(is_trusted, f"{other} does not trust the certificate of {one}")

    # Invitations.

    def certified(self, name: str, token: str, key: str) -> None:
        """A token has one key certified."""
        require(self.redeemed.setdefault(token, key) == key, f"two machines have joined as {name}")

    def nodes_were_added_once(self) -> None:
        ids = [each.ids for each in self.configurations()]
        added = Counter(name for old, new in pairwise(ids) for name in new - old)
        for name, times in sorted(added.items()):
            allowed = self.admissions[name]
            require(times <= allowed, f"{name} was added {times} times, and admitted {allowed}")
