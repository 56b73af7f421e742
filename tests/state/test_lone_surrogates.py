"""A command that passes its check has to be encodable, so no text may hold a lone surrogate."""

import pytest
from msgspec import Struct
from msgspec.structs import asdict, replace

from nefia.base.errors import InvalidArgument
from nefia.state import commands
from nefia.state.records import Grant, GrantKind, Identity
from tests.state.peers import key

HASH = "0" * 64
SIGN_IN = Grant(HASH, GrantKind.SIGN_IN, "wg0", "a", identity=Identity("i", "s"), claims=("c",))
ADDITION = commands.AddTunnelPeerV4("wg0", "a", key("a"), ("10.0.0.2/32",))
VALID = (
    commands.AddGrant(SIGN_IN, 1_000, HASH),
    commands.RevokeGrants("a", "wg0", HASH),
    commands.AddPeerByGrant(HASH, ADDITION),
    commands.ChangePeerByGrant(HASH, ADDITION, ("10.0.0.2/32",), is_staff=False),
    commands.ChangePerson(Identity.local("a"), "a", "staff", unset=("expires",), by=HASH),
    commands.VouchForPerson(Identity.local("a"), "a", "staff", ("it",)),
    commands.AssignDevice("wg0", key("a"), Identity.local("a"), HASH),
    commands.GiveDevice("wg0", key("a"), Identity.local("a")),
    commands.AddDeviceOfPerson(
        commands.AddTunnelPeerV4("wg0", "a", key("a")), Identity.local("a"), "a"
    ),
    commands.RenewDevices(HASH, (key("a"),), 1_000, "staff"),
    commands.MarkUnchecked((Identity("i", "s"),)),
    commands.ClearUnchecked((Identity("i", "s"),)),
    commands.StartLifetimes("wg0", (key("a"),), 1_000),
    commands.MovePerson(Identity("i", "s"), Identity("j", "s"), "a"),
    commands.AllowAccess("wg0", "staff", ("group:a",), ("22/tcp",), "group:a"),
    commands.RevokeAccess("wg0", "staff", ("group:a",), ("22/tcp",)),
)


def spoiled(value):
    """Yield a copy for each text within `value`."""
    if type(value) is str:
        yield value + "\ud800"
    elif isinstance(value, tuple) and value:
        yield from ((each,) for each in spoiled(value[0]))
    elif isinstance(value, Struct):
        for name, part in asdict(value).items():
            yield from (replace(value, **{name: each}) for each in spoiled(part))


@pytest.mark.parametrize("command", VALID, ids=lambda command: command.action)
def test_each_text_is_checked(command):
    command.check()
    for each in spoiled(command):
        with pytest.raises(InvalidArgument):
            each.check()
