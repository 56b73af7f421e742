"""Has the operator confirm a change. Offers, such as those of `nefia setup`, do not come here.

`with_losses_confirmed` is for a loss, which the daemon names (`api.losses`). `confirm` is for a
request that does just what it says, for a plan that the command has shown, and for what the daemon
cannot know or must not be trusted with. tests/cli/test_confirmation.py lists each use.
"""

import os
from collections.abc import Callable

import click
from msgspec.structs import asdict, replace

from nefia.api.action import Params
from nefia.api.losses import losses_in, remedies
from nefia.base.errors import Conflict, InvalidArgument, LossNotAccepted, NefiaError
from nefia.cli.output import note


def with_losses_confirmed[R: Params, T](
    send: Callable[[R], T], request: R, question: str, *, yes: bool
) -> T:
    """Send a request, and repeat it if the operator accepts the losses that the daemon names.

    `request` has a field `accept` (`api.losses`). Raises NefiaError.
    """
    accepted: tuple[str, ...] = asdict(request)["accept"]
    while True:
        try:
            return send(replace(request, accept=accepted))
        except LossNotAccepted as refusal:
            losses = [loss for loss in losses_in(refusal) if loss.code not in accepted]
            if not losses:
                raise
            if not (yes or os.isatty(0)):
                refusal.hint = f"{remedies(losses)}; to accept the loss, add --yes"
                raise
        if not yes:
            for loss in losses:
                note(f"warning: {loss.message}; {loss.remedy}.")
            confirm(question, yes=False, refusal=LossNotAccepted)
        accepted += tuple(loss.code for loss in losses)


def confirm(
    question: str,
    *,
    yes: bool,
    hint: str = "add --yes to go on",
    refusal: type[NefiaError] | None = None,
) -> None:
    """Return if `yes` is given, or if the operator agrees on a terminal. Raises NefiaError.

    A script cannot be asked, so it is refused, with `hint`. `refusal` is the error of a command
    that has one of its own for this.
    """
    if yes:
        return
    if not os.isatty(0):
        message = f"this needs confirmation, but stdin is not a terminal: {question}"
        raise (refusal or InvalidArgument)(message, hint=hint)
    if not click.confirm(question, err=True):
        raise (refusal or Conflict)("this was not confirmed")
