"""Asks before a change that affects many people."""

from __future__ import annotations

import sys

import click

from nefia.base.errors import Conflict, InvalidArgument


def confirm(question: str) -> None:
    if not sys.stdin.isatty():
        raise InvalidArgument(
            "the change needs confirmation, but stdin is not a terminal", hint="add --yes"
        )
    if not click.confirm(question, err=True):
        raise Conflict("the change was not confirmed")
