"""Commands for passkeys (`state.tunnels.passkeys`). The leader has verified the signatures."""

from __future__ import annotations

from nefia.state import limits
from nefia.state.commands.command import Command
from nefia.state.commands.grants import AddGrant, RevokeGrants
from nefia.state.records import MAX_SIGN_COUNT, Passkey
from nefia.state.validation import between


class AddPasskey(Command, frozen=True, tag=150):
    """Store a passkey, and use up the link that allows it for `sign_in`."""

    action = "add_passkey"
    level = 5

    enrolled: Passkey
    sign_in: AddGrant

    def check(self) -> None:
        self.enrolled.check()
        self.sign_in.check()


class UsePasskey(Command, frozen=True, tag=151):
    """Sign in with the passkey that the grant names."""

    action = "use_passkey"
    level = 5

    sign_in: AddGrant
    challenged_ms: int
    """When the leader issued the challenge."""
    sign_count: int

    def check(self) -> None:
        self.sign_in.check()
        between("challenged_ms", self.challenged_ms, 0, limits.MAX_TIME_MS)
        between("sign_count", self.sign_count, 0, MAX_SIGN_COUNT)


class RevokePasskeys(Command, frozen=True, tag=152):
    """Delete passkeys, and end the sign-ins that they have made."""

    action = "revoke_passkeys"
    level = 5

    who: str
    """The id of one, or their holder's id or name."""
    by: str = ""
    """The hash of the sign-in that asks."""

    def check(self) -> None:
        RevokeGrants(self.who, by=self.by).check()
