"""Blocking clients of a daemon that runs on simulated time."""

import json
from functools import partial
from pathlib import Path

import nefia
from tests.simulation.blocking import run_blocking


def grant(member, **section):
    """Write the member's `worker_socket`, and return a client of that socket."""
    member.configure()
    path = Path(member.setup.config)
    section = {"directory": "workers"} | section
    path.write_text(json.dumps(json.loads(path.read_text()) | {"worker_socket": section}))
    return nefia.Client(member.directory / "workers" / "workers.sock")


def call(function, *arguments, **options):
    return run_blocking(partial(function, *arguments, **options))
