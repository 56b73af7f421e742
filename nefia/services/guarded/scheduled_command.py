"""Runs a command with a `schedule` as a worker: `nefia queue work`, with `run` as its command.

The guard sees an ordinary worker. So a run has the service's user, variables, confinement and
fence, a planned stop waits for it, and two runs never overlap. `node.schedules` pushes the tasks.

While no run is due, that process is only a shell, which waits for the daemon to ring its bell
(`daemon.scheduled_jobs`). It then becomes the worker, and the worker a shell again.
"""

import os

from attrs import evolve

from nefia.base.bell import BELL_NAME, after_ring
from nefia.base.text import format_duration
from nefia.config import ServiceConfig
from nefia.config.queue_worker import NEFIA
from nefia.config.schema.services import CommandConfig
from nefia.guard.ipc import Start
from nefia.services.guarded.worker_service import WorkerCommand
from nefia.services.interface import Tenure


class ScheduledCommand(WorkerCommand):
    async def _start_message(self, tenure: Tenure, config: ServiceConfig) -> Start:
        assert isinstance(config, CommandConfig)
        if config.run:  # A migration has none.
            config = evolve(config, run=_worker(config, tenure.sockets.path_for(config)))
        return await super()._start_message(tenure, config)


def _worker(config: CommandConfig, socket: str) -> tuple[str, ...]:
    bell = os.path.join(os.path.dirname(socket), BELL_NAME)
    worker = (
        *NEFIA,
        "queue",
        "work",
        f"--queue={config.name}",
        f"--socket={socket}",
        f"--time-limit={format_duration(config.time_limit)}",
        f"--bell={bell}",
        "--raw",
        "--print-output",
        "--",
        *config.run,
    )
    return after_ring(bell, worker)
