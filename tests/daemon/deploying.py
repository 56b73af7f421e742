"""Real daemons and commands on simulated time, whose services do what their scripts say.

Only the guard is a stub. A script's first word is its behaviour, and the rest tells it from others.
"""

import json
import shutil
import tempfile
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import pytest
import trio
from ruamel.yaml import YAML

from nefia.base.errors import ServiceFailed
from nefia.config.push.history import History
from nefia.daemon.daemon import Daemon
from nefia.services.checks.network import HttpAnswer
from nefia.tls.keystore import OPERATOR_KEY, write_files
from tests.daemon.commands import nefia
from tests.daemon.simulated import simulated_machine
from tests.node.service_stubs import Lives, StubGuard, StubService
from tests.tls.cluster import Cluster, new_ca, soon

TIMEOUTS = {"heartbeat_timeout": "4s", "election_timeout": "4s", "leader_lease": "2s"}
SHEBANG = "#!/bin/sh\n"
CRASH_SECONDS = 6
MIGRATE_SECONDS = 8
MIGRATES = {"migrate": ["/bin/true"]}
BAD = ("exits", "hangs", "crashes")


class ScriptedService(StubService):
    script = ""

    def _read(self):
        return Path(self.config.run[0]).read_text().removeprefix(SHEBANG)

    async def start(self, tenure):
        site = self._guard.site
        self.script = self._read()
        self.behaviour = self.script.split()[0]
        if self.config.before_start:
            site.prepared.append(self.script)
        if self.behaviour == "hangs":
            await trio.sleep_forever()
        name = self.config.name
        is_broken = (
            self.behaviour == "exits"
            or not site.broken.isdisjoint({name, (self._guard.node, name)})
            or f"breaks-{name}" in [script.split()[0] for script in site.serving().values()]
        )
        self.broken = f"{self.script}: exit code 1" if is_broken else ""
        self.start_seconds = 8 if self.behaviour == "slow" else 0.01
        await super().start(tenure)
        site.last_runs[self.config.name] = self.script

    async def migrate(self, tenure):
        site = self._guard.site
        script = self._read()
        site.migrations.append((self.config.name, script))
        site.on_migration(self.config.name, script)
        await trio.sleep(site.migrate_seconds)
        if script.startswith("unmigratable"):
            raise ServiceFailed(f"migrate of {script}: exit code 1")

    async def failed(self):
        with trio.move_on_after(CRASH_SECONDS if self.behaviour == "crashes" else 10**6):
            return await super().failed()
        self.end()
        return ServiceFailed(f"{self.script}: exit code 1")

    async def has_its_files(self):
        return self.script == self._read()

    refresh = has_its_files


class ScriptedGuard(StubGuard):
    no_nftables = ""
    started = ()

    def service(self, config):
        self.services.append(ScriptedService(config, self))
        return self.services[-1]


class Deployments(Cluster):
    """Three servers with the operator key, each on a host of its own."""

    def __init__(self, directory, nursery, network, patch, has_witness):
        super().__init__(directory, nursery, new_ca(), timedelta(), 0)
        directory.chmod(0o755)  # Otherwise a way back would name each script as private.
        self.network = network
        self.lives = Lives()
        self.guards = {}
        self.prepared = []
        """The script of each start that has run `before_start`."""
        self.migrations = []
        """The service and the script of each migration that has begun."""
        self.migrate_seconds = MIGRATE_SECONDS
        self.on_migration = lambda name, script: None
        self.last_runs = {}
        """Like `serving`, but a service also counts while it fails over."""
        self.broken = set()
        """The services that cannot start, whatever their scripts: names, or pairs of a node and a
        name. Nor can `web` beside a service with the behaviour `breaks-web`."""
        self.answer = lambda headers: HttpAnswer()
        """Returns what each `check_http` finds."""
        self._patch = patch
        for module in ("health", "network"):
            patch.setattr(f"nefia.services.checks.{module}.check_http", self._check_http)
        patch.setattr(Daemon, "_keep_guard", lambda *it, **named: self._keep_guard(*it, **named))
        key = (self.members[0].directory / OPERATOR_KEY).read_bytes()
        write_files(self.members[-1].directory, {OPERATOR_KEY: key})
        self.servers = self.members[:-1] if has_witness else self.members
        for number, member in enumerate(self.members, 1):
            member.host = f"127.0.0.{number}"
            member.address = member.address.replace("127.0.0.1", member.host)
            member.configure(may_lead=member in self.servers)
            member.directory.chmod(0o755)
            self._change(member, lambda settings: settings["cluster"].update(raft=TIMEOUTS))

    async def _check_http(self, url, headers=()):
        return self.answer(dict(headers))

    async def _keep_guard(self, daemon, task_status):
        node_id = daemon._config.node_id
        guard = self.guards[node_id] = ScriptedGuard(node_id, self.lives, (), daemon._clock)
        guard.site = self
        task_status.started(guard)
        try:
            await guard.run()
        finally:
            guard.end_all()

    async def start(self, member):
        own = self.network.of(member.host)
        self._patch.setattr("nefia.daemon.daemon.TcpNetwork", lambda _: own)
        await member.start()

    def isolate(self, member):
        for other in self.members:
            if other is not member:
                self.network.cut(member.host, other.host)

    # The operator's side.

    def _change(self, member, change):
        path = Path(member.setup.config)
        settings = YAML(typ="safe", pure=True).load(path)
        change(settings)
        path.write_text(json.dumps(settings))

    def edit(self, member, name, script, **keys):
        """Add the service if it is new, and give it that script and those keys."""
        path = member.directory / f"{name}.sh"
        path.write_text(SHEBANG + script)
        path.chmod(0o755)

        def change(settings):
            services = settings.setdefault("services", [])
            if all(each["name"] != name for each in services):
                usual = {"kind": "command", "run": [str(path)], "accept_local_data": []}
                services.append({"name": name, **usual})
            section = next(each for each in services if each["name"] == name)
            section.update(keys)
            for key in [key for key, value in keys.items() if value is None]:
                del section[key]

        self._change(member, change)

    async def config(self, member, *words):
        return await self.command(member, "config", *words)

    async def command(self, member, *words):
        return await nefia(member.setup.config, *words)

    async def deploy(self, member, script, *options, name="web", **keys):
        self.edit(member, name, script, **keys)
        return await self.config(member, "push", "--yes", *options)

    async def results(self, member):
        """Return what `config history` says of each pushed version, newest first."""
        listed = json.loads((await self.config(member, "history", "-o", "json")).stdout)
        pushed = (each for each in listed["versions"] if each["verified"])
        return {int(each["name"]): each["result"] for each in pushed}

    def bundle_of(self, member, version):
        history = History(Path(member.setup.config), member.node.cluster_id)
        return history.bundle(history.find(str(version)))

    def scripts_of(self, member, version):
        files = self.bundle_of(member, version).files.items()
        return {Path(name).stem: it.content.decode().removeprefix(SHEBANG) for name, it in files}

    def codes(self, member):
        status = member.node.status()
        return {each.code for each in (*status.faults, *status.remarks)}

    # What clients see.

    def serving(self):
        """Return the script of each service that runs."""
        return {each.config.name: each.script for each in self._running()}

    def variables(self, name):
        """Return the `env` of a service that runs."""
        return next(dict(each.config.env) for each in self._running() if each.config.name == name)

    def all_services(self):
        return [each for guard in self.guards.values() for each in guard.services]

    def _running(self):
        return [each for each in self.all_services() if each.runs]


@asynccontextmanager
async def deployments(*, has_witness=False, **services):
    """Yield a cluster whose good version 1 has `dns`, `web` and any other of the `services`,
    each with these further keys."""
    directory = Path(tempfile.mkdtemp(prefix="nefia-"))  # A socket's path must be short.
    try:
        with simulated_machine() as network, pytest.MonkeyPatch.context() as patch:
            async with trio.open_nursery() as nursery:
                site = Deployments(directory, nursery, network, patch, has_witness)
                first, *others = site.members
                for member in site.members:
                    await site.start(member)
                await first.ask("init")
                await site.leader()
                for member in others:
                    await first.ask("add_peer", id=member.id, addr=member.address)
                await soon(lambda: all(map(site._knows_all_keys, site.members)))
                for name in dict.fromkeys(["dns", "web", *services]):
                    site.edit(first, name, "good 1", **services.get(name, {}))
                pushed = await site.config(first, "push", "--yes")
                assert pushed.exit_code == 0, pushed.output
                yield site
                assert not site.lives.overlaps()
                nursery.cancel_scope.cancel()
    finally:
        shutil.rmtree(directory)
