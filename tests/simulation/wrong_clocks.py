"""Wall clocks that leap by hours or by over a year, and what the members must make of that."""

from collections.abc import Collection
from datetime import timedelta
from random import Random

import trio

from nefia.raft.quorum import majority
from nefia.tls.certificates import PROVISIONAL_LIFETIME, Description
from nefia.tls.credentials import load_credentials
from nefia.tls.keystore import CA_KEY
from nefia.tls.own_ca import lifetime_of
from tests.simulation.checkers import require
from tests.simulation.daemon_world import DAY_MS
from tests.simulation.tls_world import TlsWorld

RETURN_SECONDS = 75.0
"""A node waits for a steady clock twice, and may have to retry an ordinary renewal once."""
LEAP_DAYS = (0.1, 20, 200, 400, 900)


class WrongClocks:
    """What can be done to the clocks of a cluster that has settled."""

    def __init__(self, world: TlsWorld) -> None:
        self._world = world
        self._random = Random(f"wrong clocks {world.scenario.seed}")
        self._described: dict[bytes, Description] = {}

    def members(self) -> list[str]:
        return sorted(self._world.named())

    def certificate(self, name: str) -> Description:
        """Scripts poll this, so each file is parsed only once."""
        files = self._world.machines[name].files
        if (pem := files.cert.read_bytes()) not in self._described:
            self._described[pem] = load_credentials(files, name).path[0]
        return self._described[pem]

    def set(self, names: Collection[str], days: float) -> None:
        """Let these clocks be wrong by `days`, or right again with 0."""
        self._world.journal.record("-", f"the clocks of {sorted(names)} are off by {days} days")
        self._world.journal.wall_offsets_ms.update(dict.fromkeys(names, int(days * DAY_MS)))

    def days_pass(self, days: float) -> None:
        self._world.journal.record("-", f"{days} days pass")
        self._world.journal.wall_shift_ms += int(days * DAY_MS)

    def stop(self, names: Collection[str]) -> None:
        for name in sorted(names):
            self._world.kept_down.add(name)
            self._world.bring_down(name)

    def start(self, names: Collection[str]) -> None:
        for name in sorted(names):
            self._world.kept_down.discard(name)
            self._world.revive_later(name)

    def restart(self, names: Collection[str]) -> None:
        self.stop(names)
        self.start(names)

    async def comes_back(self, names: Collection[str], *, is_right: bool = True) -> None:
        """Wait until these nodes have a leader and connections with full certificates.

        If their clocks are right, the certificates must also be valid.
        """
        deadline = trio.current_time() + RETURN_SECONDS
        while why := self._why_not_back(names, is_right):
            require(trio.current_time() < deadline, f"the cluster does not come back: {why}")
            await trio.sleep(0.5)

    def _why_not_back(self, names: Collection[str], is_right: bool) -> str:
        world = self._world
        if not set(names) <= world.up.keys():
            return "a member is down"
        for name in names:
            node, own = world.up[name].node, world.machines[name].credentials.in_use.path[0]
            shown = {other: node.certificate_of(other) for other in names}
            if absent := [n for n, it in shown.items() if it is None or it.is_provisional]:
                return f"{name} has no full certificate of {absent}"
            if node.leader_id is None:
                return f"{name} has no leader"
            if is_right and not own.is_valid_at(world.utc()):
                return f"the certificate of {name} is not valid now"
        return ""

    async def episode(self) -> None:
        """Let clocks leap, briefly or for long, and restart nodes before and after they return."""
        world, random, members = self._world, self._random, self.members()
        voters = world.up[members[0]].node.configuration.voters
        before = {
            name: self.certificate(name)
            for name, machine in world.machines.items()
            if machine.path.exists() and (name in members or not (machine.etc / CA_KEY).exists())
        }
        everybody = [*before, *(name for name in world.up if name not in before)]

        def some() -> list[str]:
            return random.choice([[], members, [random.choice(members)]])

        kind = random.choice(["brief", "lasting", "lasting", "lasting", "off"])
        world.journal.count(f"wrong clocks: {kind}")
        if kind == "off":
            self.stop(everybody)
            self.days_pass(400)
            self.start(everybody)
        else:
            wrong = random.choice([everybody, [random.choice(members)]])
            self.set(wrong, random.choice(LEAP_DAYS) * random.choice([-1, 1]))
            self.restart(some())
            await trio.sleep(random.uniform(0, 4) if kind == "brief" else random.uniform(10, 25))
            is_outvoted = len(voters - {*wrong}) >= majority(voters)
            if kind == "lasting" and (wrong is everybody or is_outvoted):
                await self.comes_back(members, is_right=False)
            self.set(wrong, 0)
            self.restart(some())
        await self.comes_back(members)
        for name, old in before.items():
            self._require_alike(name, old, self.certificate(name))

    def _require_alike(self, name: str, old: Description, new: Description) -> None:
        said = [(it.node_ids, it.key_fingerprint, it.is_witness) for it in (old, new)]
        require(said[0] == said[1], f"the certificate of {name} says {said[1]}, not {said[0]}")
        is_as_long = abs(lifetime_of(new) - lifetime_of(old)) < timedelta(seconds=2)
        require(is_as_long, f"the lifetime of {name} has become {lifetime_of(new)}")
        is_brief = new.not_after - new.not_before <= PROVISIONAL_LIFETIME
        require(name in self.members() or new == old or is_brief, f"{name} was renewed")
