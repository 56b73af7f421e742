"""Configurations for the services of simulated nodes."""

import trio

from nefia.config.schema.services import CommandConfig


async def configure(cluster, **settings):
    for name, digests in settings.items():
        cluster.up[name].node.drift_monitor.update(digests)
    await trio.sleep(0.1)


A, B, C, D = (CommandConfig(name=name, run=("true",), stop_timeout=2.0) for name in "abcd")
