"""Stores the secrets that the next leader needs, and limits their number and size.

The state sees them only *sealed*: encrypted with a key that derives from the hub's private key.
"""

from nefia.base.errors import InvalidArgument, TooLarge
from nefia.base.text import format_size
from nefia.state.commands import Reseal, StoreSecret
from nefia.state.records import Outcome, Refusal, SealedSecret, SweepOutcome, TimeOutcome
from nefia.state.tunnels.peers import Tunnels

MAX_SECRETS = 20_000
MAX_SECRETS_BYTES = 64 << 20


def store_secret(tunnels: Tunnels, command: StoreSecret) -> Outcome:
    try:
        command.check()
    except (InvalidArgument, TooLarge) as error:
        return Refusal(error.code, error.message)
    table = tunnels.of(SealedSecret)
    old = table.records.get(command.name)
    old_size = len(old.sealed) if old else 0
    if len(command.sealed) > old_size:
        others = [len(each.sealed) for each in table.records.values() if each is not old]
        if len(others) >= MAX_SECRETS or sum(others) + len(command.sealed) > MAX_SECRETS_BYTES:
            most = f"{MAX_SECRETS} secrets, of {format_size(MAX_SECRETS_BYTES)} in all"
            return Refusal("too_large", f"The cluster stores at most {most}.")
    if command.sealed:
        table.store(SealedSecret(command.name, command.sealed))
    elif old:
        table.remove(command.name)
    return TimeOutcome()


def reseal(tunnels: Tunnels, command: Reseal) -> Outcome:
    """Replace secrets after the hub's key has changed. Skip any that has changed meanwhile.

    In the outcome, `matched` counts the replaced secrets, and `affected` all of the command's.
    """
    try:
        command.check()
    except (InvalidArgument, TooLarge) as error:
        return Refusal(error.code, error.message)
    secrets = tunnels.of(SealedSecret)
    count = 0
    for seal in command.seals:
        if command.service:
            peer = tunnels.table.records.get((command.service, seal.name))
            if peer is not None and peer.sealed_key == seal.old:
                tunnels.set_sealed_key(peer, seal.new)
                count += 1
        elif secrets.records.get(seal.name) == SealedSecret(seal.name, seal.old):
            secrets.store(SealedSecret(seal.name, seal.new))
            count += 1
    return SweepOutcome(count, len(command.seals), None)
