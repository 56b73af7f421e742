"""The replicated state of a portal, to which a test applies commands without a leader's checks."""

from hashlib import sha256

from msgspec.structs import replace

from nefia.state import commands as c
from nefia.state.records import Grant, GrantKind, Identity, PeerProfile, TimeOutcome, TunnelPeer
from tests.state.peers import key, v4
from tests.state.state_driver import HOUR_MS, Driver

ADA = Identity.local("ada")
BOB, EVE = Identity("https://id", "bob"), Identity("https://id", "eve")
DONE = TimeOutcome()
UNKNOWN = "0" * 64
"""The hash of a secret that was never granted."""


def peer(of: str, **fields) -> c.AddTunnelPeerV4:
    return v4(of, **{"networks": ("10.0.0.0/24",)} | fields)


def grant(kind: GrantKind, name: str, secret: str = "", **fields) -> Grant:
    hashed = sha256(f"{kind} {name} {secret}".encode()).hexdigest()
    return replace(Grant(hashed, kind, "wg0", name), **fields)


class PortalState(Driver):
    @property
    def tunnels(self):
        return self.machine.tunnels

    def store(self, made: Grant, valid_ms: int = HOUR_MS) -> str:
        """Store a grant, and return its hash."""
        assert self.do(c.AddGrant(made, valid_ms)) == DONE
        return made.hash

    def sign_in(self, who: Identity, secret: str = "", **fields) -> str:
        identity = None if who.is_local else who
        return self.store(
            grant(GrantKind.SIGN_IN, who.subject, secret, identity=identity, **fields)
        )

    def invite(self, name: str, **fields) -> str:
        return self.store(grant(GrantKind.INVITATION, name, **fields))

    def add_device(self, by: str, name: str, limit: int = 5):
        return self.do(c.AddPeerByGrant(by, peer(name), limit, names_people=True))

    def change(self, by: str, change, *, is_staff: bool = False, of: str = "phone"):
        seen = self.record(of).allowed_ips
        return self.do(c.ChangePeerByGrant(by, change, seen, is_staff, names_people=True))

    def record(self, name: str) -> TunnelPeer:
        return self.tunnels.table.records["wg0", key(name)]

    def profile(self, name: str) -> PeerProfile:
        return self.tunnels.profiles.of("wg0", key(name))

    @property
    def hashes(self) -> set[str]:
        return set(self.tunnels.grants.table.records)


PHONE = TunnelPeer("wg0", "phone", key("phone"), ("10.0.0.2/32",))
ROUTER = replace(PHONE, allowed_ips=("10.0.0.2/32", "192.168.7.0/24"))
