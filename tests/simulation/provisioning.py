"""The daemon simulator with mTLS: pushes, renewals, CA rotations and invitations under its faults.

An operator runs the real commands (`shell`), and sometimes interrupts them. Months pass on the wall
clocks, so that certificates become due. `provisioning_checkers` watches throughout. Once the faults
have ended, the members must agree on the newest push and the newest CA without any help, and then
take one more push. Last, they must come back from an episode of `wrong_clocks`.
"""

import json
import os
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from unittest.mock import patch

import trio
from attrs import evolve

from nefia.base.errors import NefiaError
from nefia.config.push import bundle
from nefia.config.push.history import History
from nefia.config.push.store import JOURNAL, PushStore, Version
from nefia.provisioning import certificates
from nefia.state.commands import PutStatement
from nefia.tls import operator_key, own_ca
from nefia.tls.certificates import CA_LIFETIME, NODE_LIFETIME, make_ca, make_node
from nefia.tls.credentials import Credentials, load_credentials
from nefia.tls.keystore import CA, CA_KEY, CERT, KEY, OPERATOR_PIN, write_files
from tests.simulation import daemon_simulator
from tests.simulation.checkers import Violation, require
from tests.simulation.daemon_faults import Faults
from tests.simulation.daemon_journal import Journal
from tests.simulation.daemon_scenario import Scenario
from tests.simulation.daemon_simulator import Simulation
from tests.simulation.provisioning_checkers import ProvisioningCheckers, installed_on
from tests.simulation.report import Report
from tests.simulation.shell import Ended, Shell
from tests.simulation.tls_world import SCRIPTS, Edition, Machine, TlsWorld
from tests.simulation.wrong_clocks import WrongClocks

WALL_ERROR_MS = 20 * 60_000
"""Two wall clocks differ by less than the hour that certificates allow for."""
LAST_DAYS = timedelta(days=30)
"""Months pass only until the first certificate has this long left."""
SETTLE_SECONDS = 90.0
"""It exceeds the longest pause between two attempts at a renewal."""
ORDER_SECONDS = 5.0
IMPATIENT_CHANCE = 0.2
SHARED_MEMORY = "/dev/shm"


def credentials_of(machine: Machine) -> Credentials:
    return load_credentials(machine.files, machine.name)


class Operator:
    """Pushes in one terminal, and changes members and certificates in another."""

    def __init__(self, world: TlsWorld, checkers: ProvisioningCheckers, shell: Shell) -> None:
        self._world, self._checkers, self._shell = world, checkers, shell
        self._random = Random(f"provisioning operator {world.scenario.seed}")
        self._numbers = count()
        self._lines: list[tuple[str, str, str]] = []
        """The node, address and token of each invitation."""

    def start(self, nursery: trio.Nursery) -> None:
        changes = {self.rotate: 2, self._invite: 4, self._join_again: 2, self._remove: 2}
        nursery.start_soon(self._repeat, {self.push: 6, self._push_or_roll_back: 3, self._forge: 1})
        nursery.start_soon(self._repeat, {self.push: 1})
        nursery.start_soon(self._repeat, changes | {self._transfer: 1, self._months_pass: 2})

    async def _repeat(self, tasks: dict[Callable[[], Awaitable[object]], int]) -> None:
        random = self._random
        weights = [weight * random.choice([0.2, 1, 1, 3]) for weight in tasks.values()]
        interval = random.uniform(0.5, 3.0) * (8 if len(tasks) == 1 else 1)
        while True:
            await trio.sleep(random.expovariate(1 / interval))
            is_impatient = random.random() < IMPATIENT_CHANCE
            with trio.move_on_after(random.uniform(0, 1.5 if is_impatient else 12.0)):
                await random.choices([*tasks], weights)[0]()

    def _a_server(self) -> Machine | None:
        world = self._world
        names = sorted(world.up.keys() & world.named() - world.witnesses)
        return world.machines[self._random.choice(names)] if names else None

    def edition(self) -> Edition:
        """There are few contents, so that a push often leaves a file alone or takes it back."""
        return tuple(self._random.choice("xyz") for _ in range(len(SCRIPTS) + 1))

    def _edit(self) -> Machine | None:
        machine = self._a_server()
        if machine is None or (machine.etc / ".push" / JOURNAL).exists():
            return None
        self._checkers.edits(machine)
        machine.configure(self.edition())
        return machine

    async def push(self) -> Ended | None:
        """It is forced, since a forged version leaves every node behind."""
        machine = self._edit()
        return machine and await self._shell.run(machine.name, "config", "push", "--yes", "--force")

    async def _push_or_roll_back(self) -> None:
        """Push without force, or return to any kept version, even to overwritten edits."""
        if self._random.random() < 0.5 and (machine := self._edit()):
            await self._shell.run(machine.name, "config", "push", "--yes")
        elif machine := self._a_server():
            history = History(machine.path, self._world.up[machine.name].node.cluster_id)
            # Unlike real machines, these differ in their directories. So what one had after its
            # join names the inviter's scripts, and has no files that the checkers could follow.
            kept = [name for name, it in history.by_name().items() if history.bundle(it).files]
            name = self._random.choice(kept or ["1"])
            await self._shell.run(machine.name, "config", "rollback", name, "--yes", "--force")

    async def _forge(self) -> None:
        """Commit a push that another key has signed, and make its files available."""
        world, machine = self._world, self._edit()
        if machine is None or machine.name not in world.leaders():
            return
        node, data = world.up[machine.name].node, bundle.pack(machine.load(), bytes(16))
        version = Version(self._checkers.newest.number + 1, bundle.digest_of(data))
        PushStore(machine.path).keep(version, data)
        write_files(machine.directory / "other", operator_key.new_files(), replace=True)
        signed = operator_key.sign(
            machine.directory / "other", node.cluster_id, bundle.KIND, *version
        )
        statement = evolve(signed, signed_s=int(world.utc().timestamp()))
        with suppress(NefiaError, MemoryError), trio.move_on_after(ORDER_SECONDS):
            await node.replica.change(PutStatement.of(statement))
            world.journal.count("pushes forged")

    async def rotate(self) -> Ended | None:
        """Confirm the keys of all members, so that the command refuses to leave one out."""
        world, options = self._world, []
        if (machine := self._a_server()) is None:
            return None
        for name, other in world.machines.items():
            if name in world.named() and other.path.exists():
                options += "--confirm", own_ca.key_of(credentials_of(other).certificate)
            elif name in self._invited() and self._random.random() < 0.8:
                world.wipe(name)
                options += "--without", name
        return await self._shell.run(machine.name, "cert", "rotate-ca", *options)

    def _invited(self) -> set[str]:
        machines = [self._world.machines[name] for name in self._world.up]
        return {name for each in machines for name in each.provisioner.inviter.pending()}

    async def _invite(self) -> None:
        world = self._world
        holders = [n for n in sorted(world.up) if (world.machines[n].etc / CA_KEY).exists()]
        outside = [name for name in world.names if name not in world.named()]
        if not (holders and outside):
            return
        name, holder = self._random.choice(outside), self._random.choice(holders)
        witness = ["--witness"] if name in world.witnesses else []
        if holder == name:
            return
        world.wipe(name)
        invited = await self._shell.run(holder, "cluster", "invite", name, *witness)
        if not invited.code:
            address, _, token = invited.stdout.split()[-3:]
            self._lines.append((name, address, token))
            self._checkers.admissions[name] += 1
            for _ in range(3):
                if await self._join(*self._lines[-1], world.machines[name].directory):
                    world.revive_later(name)
                    break
                await trio.sleep(self._random.uniform(0, 2))

    async def _join_again(self) -> None:
        """Use an earlier line on another machine, which has a key of its own."""
        if self._lines:
            name, address, token = self._random.choice(self._lines[-2:])
            other = self._world.directory / f"other-{next(self._numbers)}"
            await self._join(name, address, token, other)

    async def _join(self, name: str, address: str, token: str, directory: Path) -> bool:
        arguments = "cluster", "join", address, "--token", token, "--addr", f"{name}:9700"
        await self._shell.run(name, *arguments, directory=directory)
        if has_joined := (directory / "etc/nefia.yaml").exists():
            key = own_ca.key_of(credentials_of(Machine(name, directory)).certificate)
            self._checkers.certified(name, token, key)
            if directory == self._world.machines[name].directory:  # It has the inviter's edits.
                self._checkers.edits(self._world.machines[name])
        return has_joined

    async def order(self, action: str, **params: object) -> None:
        world, outcome = self._world, "no answer"
        for name in world.leaders()[:1]:
            with trio.move_on_after(ORDER_SECONDS):
                try:
                    await world.order(name, action, **params)
                    outcome = "done"
                except NefiaError as error:
                    outcome = error.code
            world.journal.record("op", f"{name} {action} {json.dumps(params)}: {outcome}")
            world.journal.count(f"{action}: {outcome}")

    async def _remove(self) -> None:
        """Keep a server. nefia lets an ineligible last one go, and a witness cannot push."""
        world = self._world
        name, revoke = self._random.choice(sorted(world.named())), self._random.random() < 0.3
        possible = world.checkers.undecided_configurations()
        if all(each.voters - world.witnesses - {name} for each in possible):
            await self.order("remove_peer", id=name, revoke=revoke, accept=["only_ca_key"])

    async def _transfer(self) -> None:
        await self.order("transfer_leader")

    async def _months_pass(self) -> None:
        world = self._world
        machines = [each for each in world.machines.values() if each.path.exists()]
        ends = [credentials_of(each).expires_at for each in machines]
        ends += [each.credentials.in_use.expires_at for each in machines if each.credentials]
        if (left := min(ends) - LAST_DAYS - world.utc()) > timedelta():
            world.journal.wall_shift_ms += int(
                left.total_seconds() * self._random.uniform(500, 1000)
            )
            world.journal.record("-", f"it is {world.utc():%Y-%m-%d}")


class Provisioning(Simulation):
    """One seed: three to five machines, of which the last may be a witness."""

    def __init__(self, scenario: Scenario, report: Report, journal: Journal) -> None:
        self.random = random = Random(f"provisioning {scenario.seed}")
        size = random.choice([3, 3, 4, 5])
        pace = random.choice([1.0, 2.0, 4.0])
        scenario = evolve(
            scenario,
            size=size,
            voters=random.randint(2, size),
            rates=(*scenario.rates, *[1.0] * size)[:size],
            faults=tuple((kind, pace * interval) for kind, interval in scenario.faults),
            wall_error_ms=WALL_ERROR_MS,
        )
        super().__init__(scenario, report, journal)

    async def run(self) -> None:
        place = SHARED_MEMORY if os.access(SHARED_MEMORY, os.W_OK) else None
        with tempfile.TemporaryDirectory(prefix="nefia-", dir=place) as directory:
            self._directory = Path(directory)
            self.journal.unhashed = directory
            await super().run()

    def _new_world(self, nursery: trio.Nursery) -> TlsWorld:
        return TlsWorld(nursery, self.scenario, self.journal, self._directory)

    async def _phases(self, world: TlsWorld) -> None:
        self.world, self.checkers, shell = world, ProvisioningCheckers(world), Shell(world)
        self.operator = Operator(world, self.checkers, shell)
        patience = patch.object(certificates, "STEADY_TICKS", self._steady_ticks())
        with world.in_place(), shell.in_place(), self.checkers.in_place(), patience:
            await self._story(shell)

    def _steady_ticks(self) -> int:
        """The faults last too briefly for many renewals, unless the nodes are less patient."""
        return self.random.choice([1, certificates.STEADY_TICKS])

    async def _story(self, shell: Shell) -> None:
        world, random = self.world, self.random
        witness = world.names[-1] if random.random() < 0.3 else ""
        self._install(witness, lambda: NODE_LIFETIME * random.uniform(0, 0.6))
        await self._form(world)
        world.rename_risk = random.choice([0.0, 0.02, 0.1])
        with trio.move_on_after(self.scenario.seconds):
            async with trio.open_nursery() as nursery:
                faults = Faults(world, nursery)
                faults.start()
                self.operator.start(nursery)
        if not world.has_intact_quorum(world.names):
            self.journal.count("clusters left with too few whole logs")
            return
        world.rename_risk = 0.0
        self.journal.wall_offsets_ms.clear()
        faults.heal_all()
        self.journal.record("-", "all is healed")
        await self._converge()
        world.rename_risk = random.choice([0.0, 0.05])
        await WrongClocks(world).episode()
        self.checkers.nodes_were_added_once()
        world.checkers.leases_never_overlap(world.leaderships)
        world.checkers.lives_never_overlap(world.services.lives)
        self.journal.count("entries committed", world.checkers.committed_index)
        self.journal.count("membership changes", len(self.checkers.configurations()))

    def _install(self, witness: str, age: Callable[[], timedelta]) -> None:
        """Set up the first members. `age` returns that of each certificate."""
        world, now, keys = self.world, self.world.utc(), operator_key.new_files()
        world.witnesses |= {witness} - {""}
        ca = make_ca("nefia n1", CA_LIFETIME, now - 2 * NODE_LIFETIME)
        edition = self.operator.edition()
        for name in world.names[: self.scenario.voters]:
            machine, is_witness = world.machines[name], name in world.witnesses
            began = now - age()
            pair = make_node(ca, name, NODE_LIFETIME, began, is_witness=is_witness)
            files = {CA: ca.certificate, CERT: pair.certificate, KEY: pair.key}
            write_files(
                machine.etc, files | ({OPERATOR_PIN: keys[OPERATOR_PIN]} if is_witness else keys)
            )
            machine.configure(None if is_witness else edition)
            self.checkers.admissions[name] += 1
        write_files(world.machines["n1"].etc, {CA_KEY: ca.key})

    # After the faults.

    async def _converge(self) -> None:
        await self._settle()
        if not self._holder():
            self.journal.count("CA keys lost with their member")
            await self._succeeds(self.operator.rotate)
        await self._succeeds(self.operator.push)
        require(self.checkers.newest in self.checkers.signed, "the last push is not the newest")

    async def _succeeds(self, command: Callable[[], Awaitable[Ended | None]]) -> None:
        """A command may meet a switchover or an invitation, so it gets a few attempts."""
        for _ in range(5):
            ended = await command()
            await self._settle()
            if ended and not ended.code:
                return
        raise Violation(f"all is healed, but {command.__name__} fails: {ended and ended.stderr}")

    async def _settle(self) -> None:
        world, deadline = self.world, trio.current_time() + SETTLE_SECONDS
        while why := self._why_unsettled():
            require(trio.current_time() < deadline, f"all is healed, but {why}")
            for name in sorted(world.named()):
                if not world.machines[name].path.exists():  # It was added as it was wiped.
                    await self.operator.order("remove_peer", id=name)
            await trio.sleep(0.5)

    def _members(self) -> list[Machine]:
        return [self.world.machines[name] for name in sorted(self.world.named())]

    def _holder(self) -> bool:
        return any((each.etc / CA_KEY).exists() for each in self._members())

    def _why_unsettled(self) -> str:
        world, checkers = self.world, self.checkers
        if world.leader is None or not world.named() <= world.up.keys():
            return "there is no leader, or a member is down"
        committed = world.checkers.committed_index
        plan = checkers.plans[max(checkers.plans)] if checkers.plans else None
        for machine in self._members():
            name, process = machine.name, world.up[machine.name]
            if process.machine.applied_index < committed:
                return f"{name} lags"
            if absent := [n for n in sorted(world.named()) if not process.node.certificate_of(n)]:
                return f"{name} has no connection to {absent}"
            if plan and not all(plan.is_finished(name, it) for it in checkers.progress(machine)):
                return f"{name} has not finished the CA rotation"
            if self._holder() and own_ca.is_due(machine.credentials.in_use, world.utc()):
                return f"the certificate of {name} is not renewed"
            if name not in world.witnesses and self._lacks_push(machine):
                return f"{name} lacks version {checkers.newest.number}"
        return ""

    def _lacks_push(self, machine: Machine) -> bool:
        """A forged push, or one whose holders were all removed, lasts until the next one."""
        newest = self.checkers.newest
        is_held = any(PushStore(each.path).bundle(newest) for each in self._members())
        is_in_force = installed_on(machine) == newest and not machine.provisioner.hold()
        return newest in self.checkers.signed and is_held and not is_in_force


simulate = partial(daemon_simulator.simulate, of=Provisioning)
