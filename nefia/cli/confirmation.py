"""Has the operator confirm a loss. Offers, such as the questions of `nefia setup`, are no loss."""

from __future__ import annotations

import os

import click

from nefia.base.errors import Conflict, InvalidArgument, NefiaError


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
