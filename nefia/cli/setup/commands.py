"""Runs one of nefia's own commands as a step of `nefia setup`."""

import json
from contextlib import redirect_stderr, redirect_stdout
from copy import copy
from io import StringIO
from typing import Any

from nefia.cli.framework import Setup
from nefia.cli.root import root


def run(setup: Setup, command: str, *words: str) -> Any:
    """Return a command's result. Its advice is dropped, since it names steps that follow here."""
    with redirect_stdout(StringIO()) as result, redirect_stderr(StringIO()):
        invoke(setup, [*command.split(), "-o", "json", *words])
    return json.loads(result.getvalue())


def invoke(setup: Setup, words: list[str]) -> object:
    with root.make_context("nefia", words, obj=copy(setup)) as context:
        return root.invoke(context)
