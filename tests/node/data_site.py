"""Simulated nodes whose services write to directories, with the invariant on their starts.

A directory's content is the list of all writes that have reached it. A service may start only on
the content that it has last written, or on content for which an operator has typed --accept-loss.
That also holds for the shop after an edit has renamed it, or has changed or dropped its `data`.
"""

import time
from collections import defaultdict
from itertools import count

import trio
from attrs import define, evolve, field

from nefia.admin.actions.data import DataActions
from nefia.base.errors import NefiaError, Permission
from nefia.config.confinement import directories_with_own_rule
from nefia.config.data_places import (
    layout_of,
    local_data_of,
    local_directories,
    places_by_service,
    places_of,
)
from nefia.config.schema.services import HookConfig
from nefia.node.cluster.from_backup import restore_cluster
from nefia.raft.configuration import RECOVERED, Note
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState
from nefia.raft.timing import first_of_next_epoch
from nefia.services.data.directories import Extent
from nefia.services.factory import ServiceFactory
from nefia.storage.snapshot.backup import Summary
from tests.node.cluster import Cluster, PausableClock
from tests.node.service_stubs import Lives, StubGuard, StubService
from tests.storage.memory_store import Disk, open_memory

NAMES = ("n1", "n2", "n3")
ROWS = "/var/lib/shop"
NEW_ROWS = "/srv/shop"
UPLOADS = "/mnt/nas/uploads"
FILES = HookConfig(name="files", shared_data=(UPLOADS,))
SHOP = HookConfig(name="shop", data=(ROWS,))
SHOPS = ("shop", "store")
"""Two names of one program. Without a key, it opens ROWS."""
PLAIN = HookConfig(name="plain")
WRITE_SECONDS = 0.4
DIGEST_SECONDS = 1.0


@define(eq=False)
class Directory:
    content: tuple[int, ...] = ()
    tokens: set[tuple[bool, str]] = field(factory=set)
    """Each with whether it is that of a share."""


class Directories:
    """One machine's directories, in place of `services.data.disk.Disk`."""

    def __init__(self, share: Directory) -> None:
        self.local = defaultdict(Directory)
        self.share = share
        self.is_mounted = True
        self.absent = set()
        self.mounts = 1
        self.hangs = False

    def at(self, path):
        return self.share if path == UPLOADS and self.is_mounted else self.local[path]

    async def places_of(self, service):
        return places_of([service])

    async def local_directories(self, service):
        return local_directories(service)

    async def directories_with_own_rule(self, command):
        return directories_with_own_rule(command)

    async def has_mark(self, place, token):
        await trio.sleep(0.001)
        if self.hangs:
            raise Permission("its file system has not answered within 5 s")
        return (place.is_shared, token) in self.at(place.path).tokens

    async def is_absent(self, path):
        return path in self.absent

    async def is_on_own_disk(self, path):
        return self.at(path) is not self.share

    async def identity_of(self, place):
        return self.at(place.path), self.mounts if place.is_shared else 0

    async def has_files(self, path):
        return bool(self.at(path).content)

    async def extent(self, path):
        content = self.at(path).content
        return Extent(len(content), 1024 * len(content), changed_at=max(content, default=0))

    async def digest(self, path):
        content = self.at(path).content
        await trio.sleep(DIGEST_SECONDS)
        return str(hash(content))


def kind_at(path):
    return ROWS if path == NEW_ROWS else path


class Writer(StubService):
    def __init__(self, config, guard, site):
        super().__init__(config, guard)
        self._site = site

    async def start(self, tenure):
        paths = self.config.declared.places
        opened = {path: self._site.machines[tenure.node_id].at(path) for path in paths}
        await super().start(tenure)
        if self.config.name in SHOPS:
            self._site.check_keys(tenure.node_id, paths)
        for path, directory in opened.items():
            path = kind_at(path)
            self._site.check_start(tenure.node_id, path, directory)
            self._site.nursery.start_soon(self._write, self.life, path, directory)

    async def _write(self, life, path, directory):
        while self.runs and self.life is life:
            directory.content += (next(self._site.serials),)
            self._site.written[path] = directory.content
            await trio.sleep(WRITE_SECONDS)


class Guard(StubGuard):
    no_nftables = ""

    def __init__(self, name, site):
        super().__init__(name, site.lives, (), site.new_clock(name))
        self._site = site

    def service(self, config):
        self.services.append(Writer(config, self, self._site))
        return self.services[-1]


class DataSite(Cluster):
    def __init__(self, nursery, *services, seed=1):
        super().__init__(nursery, seed=seed)
        self.services = dict.fromkeys(NAMES, services)
        """What each node's nefia.yaml says."""
        share = Directory()
        self.machines = {name: Directories(share) for name in NAMES}
        self.lives = Lives()
        self.guards = {}
        self.factories = {}
        self.serials = count()
        self.written = {}
        """The content of each path after its last write, on whichever machine."""
        self.with_loss = {ROWS: set(), UPLOADS: set()}
        """The contents that were accepted with --accept-loss, until the service starts on them."""
        self.may_drop_key = False
        self.violations = []
        self.started = self._add_services

    def _add_services(self, process):
        name = process.name
        if name not in self.guards:
            self.guards[name] = Guard(name, self)
            self.nursery.start_soon(self.guards[name].run)
        guard = self.guards[name]
        guard.has_daemon = lambda: self.up.get(name) is process
        process.actions._add_owners(
            [DataActions(process.node, lambda: self.factories[name].acceptance)]
        )

        async def run():
            async with trio.open_nursery() as nursery:
                self.factories[name] = ServiceFactory(
                    process.node,
                    self.services[name],
                    guard=guard,
                    clock=process.clock,
                    network=None,
                    nursery=nursery,
                    disk=self.machines[name],
                )

        self.nursery.start_soon(self.run_in, process, run)

    def check_start(self, name, path, directory):
        is_newest = directory.content == self.written.get(path, directory.content)
        if not is_newest and directory.content not in self.with_loss[path]:
            self.violations.append(f"{path} on {name} at {trio.current_time():.1f} s")
        self.with_loss[path].discard(directory.content)

    def check_keys(self, name, paths):
        if paths:
            self.may_drop_key = False
        elif self.may_drop_key:
            self.written.pop(ROWS, None)
        elif ROWS in self.written:
            self.violations.append(f"no key on {name} at {trio.current_time():.1f} s")

    def running(self):
        return {life.service: life.node for life in self.lives.running()}

    def codes(self, name):
        status = self.up[name].node.status()
        return {each.code for each in (*status.faults, *status.remarks)}

    # What an operator does.

    async def reload(self, name, *services):
        self.services[name] = services
        await self.run_in(self.up[name], lambda: self.factories[name].reload(services))

    async def accept(self, name, path, *, accept_loss=False, services=(), holder=""):
        """Do what `nefia data accept` does: with `path`, or with these services in nefia.yaml."""
        layout = layout_of(places_by_service(services))
        token = self.random.randbytes(16).hex()
        marked = [] if path is None else await self._marked(name, path, token)
        if accept_loss and path:
            self.with_loss[kind_at(path)].add(self.machines[name].at(path).content)
        params = {"directories": marked, "services": layout, "accept_loss": accept_loss}
        params["holder"] = holder
        try:
            await self.ask(
                name, "data_accept", token=token, local=local_data_of(services), **params
            )
        finally:
            self.may_drop_key |= accept_loss and path is None

    async def _marked(self, name, path, token):
        is_shared = path == UPLOADS
        directory = self.machines[name].at(path)
        known = await self.ask(name, "data_list", forward=True)
        for each in known["directories"]:
            is_valid = not each["is_void"] and (is_shared, each["token"]) in directory.tokens
            if each["path"] == path and is_valid and each["holder"] in ("", name):
                return []
        directory.tokens.add((is_shared, token))
        return [{"path": path, "is_shared": is_shared}]

    def copy(self, source, target, *, with_token=False, path=ROWS, to=ROWS):
        """Copy as `rsync -ac --delete` does, or with the token as `cp -a` does."""
        original = self.machines[source].at(path)
        tokens = set(original.tokens) if with_token else self.machines[target].at(to).tokens
        self.machines[target].local[to] = Directory(original.content, tokens)

    async def backup(self, name):
        old = self.up[name]
        info = await old.node.snapshotter.take()
        records = await old.node.snapshotter.snapshots.restore(info, list)
        now_ms = int(time.time() * 1000)
        return Summary(info, now_ms, now_ms, old.machine.last_token, ()), records

    async def restore(self, name, backup):
        """Make a new cluster from the backup. The machines keep their services' data."""
        await self._switch_all_off()
        self.disks[name] = Disk()
        store = await open_memory(self.disks[name], name, PausableClock(), "restored")
        await restore_cluster(store, *backup, f"{name}:9700", int(time.time() * 1000))
        await store.close()
        await self._grow_from(name)

    async def recover(self, name):
        """Make a new cluster from what this node has in its log."""
        raft = self.up[name].raft
        disk = self.disks[name]
        await self._switch_all_off()
        before = raft.log.configuration
        term = first_of_next_epoch(raft.term)
        own = [each for each in before.members if each.id == name]
        alone = before.with_members(own, Note(kind=RECOVERED, node_id=name))
        disk.begin(
            Write(0, hard_state=HardState(term), entries=(Entry(disk.last_index + 1, term, alone),))
        )
        disk.settle()
        disk.identity = evolve(disk.identity, lineage=f"recovered {term}")
        await self._grow_from(name)

    async def _switch_all_off(self):
        for each in [*self.up]:
            self.crash(each)
        self.heal()
        await trio.sleep(5)
        self.may_drop_key = True  # The new cluster may never have heard of the data.

    async def _grow_from(self, first):
        await self.restart(first)
        await self.new_leader()
        for name in NAMES:
            if name != first:
                self.disks[name] = Disk()
                await self.start(name)
                await self.ask(self.leader, "add_peer", id=name, addr=f"{name}:9700")


async def refusal(awaitable):
    """Return the message and the hint of the error that must follow."""
    try:
        await awaitable
    except NefiaError as error:
        return f"{error.message}; {error.hint}"
    raise AssertionError("it was not refused")
