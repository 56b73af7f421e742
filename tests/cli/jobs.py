"""Tasks and commands for tests of `nefia queue work`."""

import os
import shutil
from types import SimpleNamespace

import pytest

import nefia
from nefia.cli.worker.attempts import Secrets
from nefia.cli.worker.task_command import TaskCommand
from tests.cli.fake_daemon import TASK

HELD = SimpleNamespace(held=True)


def command(script, **settings):
    usual = dict.fromkeys(("time_limit", "retry_on", "retry_after"))
    usual |= {"secrets": Secrets(os.environ, ()), "is_raw": False, "lease_seconds": 1}
    return TaskCommand(**{"argv": ("sh", "-c", script)} | usual | settings)


def task(**fields):
    return nefia.Task.from_json(TASK | fields)


AWKWARD = "-a b'\"$(touch pwned)`touch pwned`\\\\'!%s*é\n"
SHELLS = [
    pytest.param(name, marks=pytest.mark.skipif(not shutil.which(name), reason=f"needs {name}"))
    for name in ("sh", "bash", "zsh", "fish")
]
