"""Runs commands beside a daemon in the test's own process."""

import json
from functools import partial
from pathlib import Path

from tests.cli.fake_daemon import run
from tests.processes import free_ports
from tests.simulation.blocking import run_blocking

TOKEN = "t" * 40


async def nefia(config, *words):
    return await run_blocking(partial(run, "--config", str(config), *words))


def add_reactor(member):
    path, [port] = Path(member.setup.config), free_ports(1)
    (member.directory / "token").write_text(TOKEN)
    (member.directory / "token").chmod(0o600)
    reactor = {"name": "r", "kind": "reactor", "listen": f"127.0.0.1:{port}", "token_file": "token"}
    path.write_text(json.dumps(json.loads(path.read_text()) | {"services": [reactor]}))


async def alone(cluster):
    member = cluster.members[0]
    await member.start()
    await member.ask("init")
    return await cluster.leader()
