"""The losses that a request has to accept. The daemon refuses, and a door only asks.

Suppose that an operator removes the only member with the CA key. If the command line checked that,
a script on the admin API would lose the key unasked, and MCP would need a second rule. So the
handler names each loss by a code, and the request lists in `accept` the codes that it accepts. A
*door*, such as the command line or MCP, shows the refusal, and repeats the request with its codes.

A question of the kind "did you mean it?" guards no loss. `tunnel_log_erase` deletes just what it
names, so only its command asks, in case of a slip of the hand.

To guard an action, add a `LossCode`, give the request a field `accept: Accept = ()`, and call
`Context.require_accepted` before anything changes. A command sends the request through
`cli.confirmation.with_losses_confirmed`, and an MCP tool takes `accept`.
"""

import json
from collections.abc import Collection, Iterable
from enum import StrEnum
from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta, Struct

from nefia.base.errors import LossNotAccepted


class LossCode(StrEnum):
    """The codes are public, and never change."""

    ONLY_CA_KEY = "only_ca_key"
    PRESENT_STATE = "present_state"
    ACCESS_RULES = "access_rules"
    GROUPS_CUT_OFF = "groups_cut_off"
    DEVICES_DNS = "devices_dns"
    SERVER_NAMES = "server_names"
    HUB_KEY = "hub_key"
    INVITATIONS = "invitations"
    PASSKEYS = "passkeys"
    SEPARATE_PERSON = "separate_person"


Accept: TypeAlias = Annotated[
    tuple[str, ...],
    Meta(
        description="The codes of the losses that this request may cause. Any other loss is "
        "refused with `loss_not_accepted`, which names its code (feature level 12)."
    ),
]


class Loss(Struct, frozen=True):
    """Something that a request destroys or cuts off."""

    code: str
    """The code to list in `accept`. Each action names its own."""
    message: str
    """What is lost. The wording may change."""
    remedy: str
    """How to avoid the loss, or to do without what is lost."""


def require_accepted(losses: Iterable[Loss], accepted: Collection[str]) -> None:
    """Raise LossNotAccepted with all losses whose codes are not accepted."""
    refused = [loss for loss in losses if loss.code not in accepted]
    if not refused:
        return
    codes = json.dumps([*dict.fromkeys([*accepted, *(loss.code for loss in refused)])])
    raise LossNotAccepted(
        "; ".join(loss.message for loss in refused),
        hint=f'{remedies(refused)}; or, if the operator accepts the loss, add "accept": {codes}',
        losses=msgspec.to_builtins(refused),
    )


def losses_in(refusal: LossNotAccepted) -> list[Loss]:
    return msgspec.convert(refusal.details.get("losses", ()), list[Loss])


def remedies(losses: Iterable[Loss]) -> str:
    return "; ".join(loss.remedy for loss in losses)
