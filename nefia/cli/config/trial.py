"""Waits for the trial of a pushed version, and makes its result that of the command.

The leader carries the trial out (`provisioning.push.trials`), so it goes on without the command.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NoReturn

from nefia.api.action import Consistency
from nefia.api.cluster import GetStatus, ServiceList
from nefia.api.pushes import ConfigTrials, VersionTrial
from nefia.api.remarks.files import FilesLeft, FilesSaved
from nefia.api.services import ServiceStatus
from nefia.base.errors import Conflict, NefiaError, OutcomeUnknown, Reverted, ServiceFailed
from nefia.base.text import capitalized, listed
from nefia.cli.framework import Setup, with_retries
from nefia.cli.output import note
from nefia.client.attempts import TRANSIENT
lazy from nefia.provisioning.push.judge import awaited_among
lazy from nefia.state.migrations.trials import last_good
lazy from nefia.state.records.trials import SERVED

POLL_SECONDS = 0.4
"""It is shorter than the back-off after a failure."""
PROGRESS_SECONDS = 2.0
NO_LEADER_SECONDS = 120.0
"""How long the command waits for a leader or for its own daemon, as during a failover."""
PAUSED_SECONDS = 600.0
"""How long in all it waits while no version could run, as while the holder of the data is off."""


def known_trials(
    setup: Setup, consistency: Consistency = "linearizable"
) -> dict[int, VersionTrial]:
    """Return the trials by version. A follower's own state may lack the last verdict."""
    found = with_retries(partial(setup.call, ConfigTrials(), consistency=consistency))
    return {each.version: each for each in found.trials}


def last_good_version(setup: Setup, newest: int) -> int:
    """Return the version to which a rollback goes by default."""
    found = with_retries(partial(setup.call, ConfigTrials(), consistency="linearizable"))
    if found.last_good is not None:
        return found.last_good
    states = {each.version: each.state for each in found.trials}  # The leader runs 0.11.0.
    return last_good(max([newest, *states]), states)


def await_good(setup: Setup, version: int) -> bool:
    """Wait until the version serves, and return whether it is good in all its services.

    Raises NefiaError, once it is known what runs instead.
    """
    trial = _await_verdict(setup, version)
    if trial is None:
        return True
    if trial.state == "superseded":
        raise Conflict(
            f"another push has replaced version {version} during its trial",
            changed=True,
            hint="see nefia config history",
        )
    if trial.state == "failed":
        report_failure(setup, trial)
    for name, failed_in in trial.still_failed.items():
        note(f"{name} has failed with version {failed_in}, and this version does not cure it.")
    if trial.stopped:
        _report_stopped(version, trial.stopped, has_run=trial.state in SERVED)
    return trial.state == "good"


def _report_stopped(version: int, stopped: Sequence[str], *, has_run: bool) -> None:
    """This is no failure: a script that stops, pushes and starts must get to its start."""
    fate = "serves, but is only partly tried" if has_run else "is installed, but has not run"
    note(
        f"Version {version} {fate}, since an operator has stopped {listed(stopped)}. "
        f"Next: nefia service start {stopped[0]}."
    )


def report_failure(setup: Setup, trial: VersionTrial, *, changed: bool = True) -> NoReturn:
    """Raise Reverted if the last good version serves again, and otherwise ServiceFailed."""
    version = trial.version
    failure = f"version {version} has failed: {trial.error.removesuffix('.')}"
    failed = (it for it in trial.services if trial.error.startswith(f"{it}: "))
    name = next(failed, trial.services[0] if len(trial.services) == 1 else "NAME")
    logs = f"nefia service logs {name} has the service's output"
    if trial.reverted_to is None:
        raise ServiceFailed(
            f"{failure}.\nIt stays in force, since {trial.stays_because}",
            changed=changed,
            hint=f"{logs}. Correct it and push again, or run nefia config rollback",
        )
    failure += f".\nVersion {version + 1} has put the files of version {trial.reverted_to} back"
    if trial.kept_variables:
        failure += f", with the new variables of {listed(trial.kept_variables)}"
    secrets = ""
    if files := listed(trial.restored_private_files):
        secrets = f".\nIf version {version} has replaced a secret in {files}, the old one is back"
    hint = (
        f"{logs}, and nefia config diff {trial.reverted_to} {version} shows the changes, "
        "which this node's files no longer have. Correct them, and push them again"
    )
    if changed:
        note(f"Version {version} has failed, so version {version + 1} takes it back.")
        if trial.kept_variables:
            note("It keeps the new variables, since an old value may have leaked, and is on trial.")
    else:
        hint += ". To push this node's files as they are, add --force"
    fallback = _await_verdict(setup, version + 1, is_way_back=True)
    _note_undeleted_files(setup)
    if fallback and fallback.state in SERVED:
        raise Reverted(f"{failure}, and serves{secrets}", changed=changed, hint=hint)
    if fallback and fallback.error:
        fate = f"has failed too: {fallback.error}"
    elif fallback and fallback.stopped:
        fate = f"an operator has stopped {listed(fallback.stopped)}"
    else:
        fate = "was replaced"
    raise ServiceFailed(f"{failure}, but {fate}{secrets}", changed=changed, hint=hint)


def _note_undeleted_files(setup: Setup) -> None:
    """Name the files that the way back has left or saved here: a service may have stored them."""
    with suppress(NefiaError):
        status = setup.call(GetStatus())
        for notice in (*status.find(FilesLeft), *status.find(FilesSaved)):
            note(f"{capitalized(str(notice))}.")


def _await_verdict(setup: Setup, version: int, *, is_way_back: bool = False) -> VersionTrial | None:
    """Return the trial once it is over, or None if the version has had none."""
    progress = _Progress(version, is_way_back=is_way_back)
    progress_at = 0.0
    paused_seconds = 0.0
    ask = partial(setup.call, ConfigTrials(), consistency="linearizable")
    while True:
        trials = _patiently(ask, version).trials
        trial = next((each for each in trials if each.version == version), None)
        if trial is None or trial.state != "on_trial":
            return trial
        if trial.paused_because:
            progress.say(f"Waiting: {trial.paused_because}. The version is not to blame for that.")
            paused_seconds += POLL_SECONDS
        if paused_seconds >= PAUSED_SECONDS:
            raise _unknown(version, trial.paused_because)
        if time.monotonic() >= progress_at:
            progress_at = time.monotonic() + PROGRESS_SECONDS
            progress.show(trial.services, _leaders_services(setup, version))
        time.sleep(POLL_SECONDS)


def _leaders_services(setup: Setup, version: int) -> Sequence[ServiceStatus]:
    ask = partial(setup.call, ServiceList(), consistency="linearizable")
    return _patiently(ask, version).services


def _patiently[T](ask: Callable[[], T], version: int) -> T:
    try:
        return with_retries(ask, NO_LEADER_SECONDS, transient=TRANSIENT)
    except NefiaError as error:
        raise _unknown(version, error.message) from None


def _unknown(version: int, why: str) -> OutcomeUnknown:
    return OutcomeUnknown(
        f"version {version} is committed, but whether it works is not known: {why}",
        changed=True,
        hint="its trial goes on, and nefia config history shows the result",
    )


class _Progress:
    """Says once each what the trial waits for."""

    def __init__(self, version: int, *, is_way_back: bool) -> None:
        self._version = version
        self._is_way_back = is_way_back
        self._said: set[str] = set()

    def show(self, changed: Sequence[str], services: Sequence[ServiceStatus]) -> None:
        tried = [each for each in services if each.name in changed and each.wanted]
        if tried and not self._is_way_back:
            names = listed([each.name for each in tried])
            self.say(f"Version {self._version} is on trial for {names}. Ctrl-C does not end that.")
        # A plain start or stop is no news.
        if awaited := awaited_among([it for it in tried if it.waits_for or it.awaits_jobs]):
            self.say(f"Waiting: {awaited}.")

    def say(self, sentence: str) -> None:
        if sentence not in self._said:
            self._said.add(sentence)
            note(sentence)
