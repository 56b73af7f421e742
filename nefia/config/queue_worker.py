"""Works out how long the services' stops may take, and advises on the key `finishes_jobs`.

A *worker* is a service whose planned stop waits for its jobs (`ServiceBase.is_worker`). A command
that is `nefia queue work` is one without saying so.
"""

import sys
from collections.abc import Iterator, Sequence
from itertools import pairwise, takewhile
from os.path import basename
from typing import Protocol

from attrs import evolve, fields

from nefia.base.text import format_duration
from nefia.config.schema.keys import settings_of
from nefia.config.schema.service_base import LONGEST_SECONDS, ServiceBase
from nefia.config.schema.services import ISOLATED_NEFIA, CommandConfig, ServiceConfig

NEFIA = (sys.executable, *ISOLATED_NEFIA)
"""The service's PYTHONPATH and its directory are meant for the job, and not for nefia."""
RETURN_SECONDS = 1.0
"""What a stopping worker needs to stop its last commands, and to report on their tasks."""
LONG_STOP_SECONDS = 30.0
"""A longer `stop_timeout` suggests that a service without data is a worker."""


class _Stoppable(Protocol):
    @property
    def stop_timeout(self) -> float: ...


def with_workers_timeout(worker: ServiceBase) -> ServiceBase:
    """Give a worker that names no `stop_timeout` the longest one.

    A shorter one would kill and repeat its jobs in each switchover. An idle worker loses nothing by
    it, and neither do the clients, since a failure ends the wait.
    """
    return evolve(
        worker, stop_timeout=LONGEST_SECONDS, has_workers_timeout=True, own_stop_seconds=0.0
    )


def compared_stop_timeout(service: ServiceBase) -> dict[str, object]:
    """Return `stop_timeout` for the search for drift, in the form in which 0.10.0 sends it."""
    compared: dict[str, object] = {"stop_timeout is the workers'": service.has_workers_timeout}
    if service.has_workers_timeout:
        compared["stop_timeout"] = fields(type(service)).stop_timeout.default
    return compared


def planned_stop_seconds(service: _Stoppable) -> float:
    """Return how long a planned stop of any service may take before it is killed.

    A worker's tasks may use the whole `stop_timeout`. A task that ends in the last moment must
    still be acknowledged, or the next leader would repeat it.
    """
    if not isinstance(service, ServiceBase):
        return service.stop_timeout
    if service.is_worker:
        return service.stop_timeout + RETURN_SECONDS
    return service.own_stop_seconds or service.stop_timeout


def job_seconds(service: _Stoppable) -> float:
    """Return after how long a stopping worker's jobs are interrupted.

    `nefia queue work` ends them itself, in time to return their tasks. Any other worker is killed.
    """
    if isinstance(service, CommandConfig) and service.works_on_queue:
        return service.stop_timeout
    return planned_stop_seconds(service)


def describe_stops(services: Sequence[ServiceConfig]) -> str:
    """Say for how long the stops of these services, one after the other, can delay a move."""
    seconds = {each.name: planned_stop_seconds(each) for each in services}
    parts = ", ".join(f"{name} {format_duration(each)}" for name, each in seconds.items())
    total = format_duration(sum(seconds.values()))
    text = f"The services' stops hold up a switchover for at most {total} ({parts})."
    if any(each.own_stop_seconds for each in services if not isinstance(each, CommandConfig)):
        text += " A shorter limit in a unit or a Compose file ends its stop sooner."
    if any(each.is_worker for each in services):
        text += " A failure that moves the services ends the wait for the workers' jobs."
    return text


def undeclared_workers(services: Sequence[ServiceConfig]) -> Iterator[str]:
    """Yield a note for each service that may be a worker, and does not say so."""
    for each in services:
        if each.is_worker or "finishes_jobs" not in settings_of(type(each)):
            continue
        has_others = any(other.is_vital and other is not each for other in services)
        if isinstance(each, CommandConfig) and "nefia queue work" in " ".join(each.run):
            yield (
                f"{each.name} runs nefia queue work through {each.run[0]}, so a switchover cuts "
                "its jobs off, and they run again. To let them finish, begin run with nefia "
                "itself; or let the wrapper exec it, and set finishes_jobs: true."
            )
        elif has_others and each.stop_timeout > LONG_STOP_SECONDS and not each.declared.places:
            yield (
                f"If another service fails, the stop of {each.name} can hold up its move for "
                f"{format_duration(each.stop_timeout)}. If {each.name} only finishes its jobs in "
                "that time, set finishes_jobs: true; a failure then ends the wait."
            )


def queues_in_command(service: ServiceBase) -> list[str]:
    """Return the `--queue` of a service that is `nefia queue work`."""
    return [value for option, value in pairwise(_options(service)) if option == "--queue"]


def queues_worked_by(service: object) -> list[str]:
    """Return the queues whose tasks a service is declared to claim.

    The key `queues` also lets a service push, so it counts only for a worker.
    """
    if not (isinstance(service, ServiceBase) and service.is_worker):
        return []
    if service.cron:
        return [service.name]
    return queues_in_command(service) or [*getattr(service, "queues", ())]


def queues_judged_by_tasks(service: ServiceConfig) -> list[str]:
    """Return the queues whose failed tasks show that this worker is broken.

    With `--ssh`, a task fails by what happens on its host. A scheduled job runs too seldom.
    """
    if service.cron or "--ssh" in _options(service):
        return []
    return queues_worked_by(service)


def _options(service: ServiceBase) -> list[str]:
    """Return the words of `nefia queue work` before the task's command."""
    if not (isinstance(service, CommandConfig) and service.is_queue_worker):
        return []
    own_words = takewhile(lambda word: word != "--", service.run)
    return [part for word in own_words for part in word.split("=", 1)]


def isolated(config: ServiceConfig) -> ServiceConfig:
    """Return the service so that its PYTHONPATH reaches the tasks' command, but not the worker.

    The launcher that pip writes obeys that variable before any code of nefia runs: it would import
    a `sitecustomize` from there, or a vendored nefia. So the daemon's own Python takes its place.
    A Python that the service names itself stays, since it may find nefia only through that path.
    """
    if not (isinstance(config, CommandConfig) and config.is_queue_worker):
        return config
    if basename(config.run[0]) == "nefia" and "PYTHONPATH" in dict(config.env):
        return evolve(config, run=(*NEFIA, *config.run[1:]))
    return config


def launcher_of_worker(service: object) -> str | None:
    """Return the program by which a service runs `nefia queue work`, or None if it does not."""
    if isinstance(service, CommandConfig) and service.is_queue_worker:
        return service.run[0]
    return None


def works_for_own_daemon(service: ServiceConfig) -> bool:
    """Return whether a service is a worker, and names no configuration file for nefia's clients.

    Any other service may rely on the default socket, which can be that of another daemon.
    """
    if not (isinstance(service, CommandConfig) and service.is_worker):
        return service.is_worker
    own_words = takewhile(lambda word: word != "--", service.run)  # The rest is the task's command.
    has_option = any(word.partition("=")[0] == "--config" for word in own_words)
    if service.is_queue_worker and has_option:
        return False
    return not dict(service.env).get("NEFIA_CONFIG")
