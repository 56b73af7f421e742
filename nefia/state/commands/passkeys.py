"""Commands for the passkeys (WebAuthn) with which administrators sign in to the portal.

The leader verifies the signatures before it proposes a command. `state.tunnels.passkeys` applies
it. A sign-in is stored as a *grant*, so a command that signs somebody in carries an `AddGrant`.
"""

from nefia.state import limits
from nefia.state.commands.command import Command
from nefia.state.commands.grants import AddGrant, RevokeGrants
from nefia.state.records import MAX_SIGN_COUNT, Passkey
from nefia.state.validation import between


class AddPasskey(Command, frozen=True, tag=150):
    """Store a passkey and sign its holder in. This uses up the one-time link in `sign_in.by`."""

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
    """The id of one passkey, or the id or name of a person whose passkeys are all deleted."""
    by: str = ""
    """The hash of the administrator's sign-in, if the request comes from the portal."""

    def check(self) -> None:
        RevokeGrants(self.who, by=self.by).check()
