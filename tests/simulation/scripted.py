"""Plays a test's script on the provisioning simulator's cluster, without random faults."""

from collections.abc import Awaitable, Callable, Collection
from datetime import timedelta
from typing import Any

import msgspec
import pytest
import trio
from attrs import evolve

from nefia.api.status import Status
from nefia.diagnosis.why import explain
from nefia.provisioning.certificates import STEADY_TICKS
from nefia.tls import own_ca
from nefia.tls.certificates import NODE_LIFETIME, Description, make_node
from nefia.tls.credentials import load_credentials
from nefia.tls.keystore import CERT, KEY, write_files
from tests.simulation import daemon_simulator
from tests.simulation.daemon_journal import NODE
from tests.simulation.provisioning import Provisioning
from tests.simulation.shell import Shell
from tests.simulation.tls_world import TlsWorld
from tests.simulation.wrong_clocks import RETURN_SECONDS, WrongClocks

ALL = ("n1", "n2", "n3")
"""The members of a cluster of the default size. n1 has the CA key."""


class Script(WrongClocks):
    def __init__(self, world: TlsWorld, shell: Shell) -> None:
        super().__init__(world)
        self.world, self.shell = world, shell
        self.ca = own_ca.load_ca(world.machines["n1"].files)

    def certificates(self) -> dict[str, Description]:
        return {name: self.certificate(name) for name in self.world.names}

    def status(self, name: str) -> Status:
        """Return the status as the daemon annotates it, and as a client decodes it."""
        token, machine = NODE.set(name), self.world.machines[name]
        try:
            status = self.world.up[name].node.status()
            machine.provisioner.annotate(status)
        finally:
            NODE.reset(token)
        return msgspec.json.decode(msgspec.json.encode(status), type=Status)

    def why(self, name: str) -> str:
        return "\n".join(explain(self.status(name)))

    async def until(self, condition: Callable[[], object], seconds: float = RETURN_SECONDS) -> None:
        began = self.world.utc()
        assert await self.world.wait_for(condition, seconds), f"in vain since {began}"

    async def reboot(self, names: Collection[str]) -> None:
        self.stop(names)
        for name in names:
            self.world.kept_down.discard(name)
            await self.world.bring_up(name)

    async def off_for_400_days(self, returning: Collection[str]) -> None:
        self.stop(self.world.names)
        self.days_pass(400)
        await self.reboot(returning)

    async def order(self, action: str, **params: object) -> dict[str, Any]:
        await self.until(lambda: self.world.leader)
        return await self.world.order(self.world.leader, action, **params)

    def recertify(self, name: str, *, days: float) -> Description:
        """Give the node's key a certificate that begins in that many days."""
        files = self.world.machines[name].files
        old, start = load_credentials(files).certificate, self.world.utc() + timedelta(days=days)
        files.cert.write_bytes(own_ca.certify(self.ca, old, name, NODE_LIFETIME, start))
        return self.certificate(name)

    def files_of(self, name: str) -> dict[str, bytes]:
        return {each: (self.world.machines[name].etc / each).read_bytes() for each in (CERT, KEY)}

    def install(self, name: str, files: dict[str, bytes]) -> None:
        write_files(self.world.machines[name].etc, files, replace=True)

    def rekey(self, name: str, *, days: float = 0) -> str:
        """Give the node a new key, and return its fingerprint."""
        pair = make_node(self.ca, name, NODE_LIFETIME, self.world.utc() + timedelta(days=days))
        self.install(name, {CERT: pair.certificate, KEY: pair.key})
        return self.certificate(name).key_fingerprint

    def newest_key(self, name: str, on: str) -> str:
        member = self.world.up[on].node.configuration.get(name)
        return "".join(member.keys[-1:]) if member else ""


def play(script: Callable[[Script], Awaitable[None]], *, size: int = 3, witness: str = "") -> None:
    """Form a cluster whose certificates are ten days old, and run the script."""
    failures: list[BaseException] = []

    class Scripted(Provisioning):
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments)
            calm = {"delay": 0.001, "jitter": 0.0, "write_seconds": 0.002, "stall_chance": 0.0}
            self.scenario = evolve(
                self.scenario, size=size, voters=size, rates=(1.0,) * size, **calm
            )

        def _steady_ticks(self) -> int:
            return STEADY_TICKS

        async def _story(self, shell: Shell) -> None:
            world = self.world
            self._install(witness, lambda: timedelta(days=10))
            await self._form(world)
            it = Script(world, shell)
            await it.until(lambda: all(it.newest_key(a, b) for a in world.up for b in world.up))
            await trio.sleep(0.1)  # The last of these entries reaches the disks.
            try:
                await script(it)
            except (AssertionError, pytest.fail.Exception) as error:
                failures.append(error)

    report = daemon_simulator.simulate(1, 0.0, of=Scripted, transcript=True)
    print(*report.transcript[-300:], sep="\n")
    if failures:
        raise failures[0]
    assert not report.violation, report.violation
