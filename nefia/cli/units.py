"""Starts nefia for the commands that set up a machine: by systemd, or in its container."""

import os
import socket
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

from nefia.api.cluster import GetStatus
from nefia.api.status import Status
from nefia.base.container import START, SUPERVISOR_SOCKET, is_container
from nefia.base.errors import InvalidArgument, NefiaError, Permission, ServiceFailed
from nefia.base.places import SYSTEM_CONFIG, find_config
from nefia.cli.framework import Setup
from nefia.cli.node_client import poll_until

UNIT = "nefia.service"
START_SECONDS = 120.0
READY_SECONDS = 60.0
POLL_SECONDS = 0.2


def require_units(setup: Setup) -> Path:
    """Raise NefiaError unless `start` can work here. Return the nefia.yaml that the daemon reads.

    The systemd units and the container always use the system's configuration, so a `--config` or
    `--state-dir` that names something else is refused.
    """
    if os.geteuid() != 0:
        raise Permission("only root can set up this machine", hint="run the command with sudo")
    named = setup.config or os.environ.get("NEFIA_CONFIG") or find_config(None, os.environ)
    other = setup.state_dir or os.environ.get("NEFIA_STATE_DIR") or named
    if other and Path(other).absolute() != SYSTEM_CONFIG:
        hint = (
            f"it reads {SYSTEM_CONFIG}, so do not name another configuration file or state "
            "directory"
        )
        starter = "the container" if is_container() else UNIT
        raise InvalidArgument(f"{starter} would not use {other}", hint=hint)
    if is_container():
        _tell_supervisor(b"")  # An empty message only proves that the supervisor listens.
    elif why := _systemctl("cat", UNIT):
        hint = "install nefia from its Debian package, or with scripts/install"
        raise ServiceFailed(f"systemd has no {UNIT}: {why}", hint=hint)
    return SYSTEM_CONFIG


def start(setup: Setup, obstacles: Callable[[Status], Sequence[str]]) -> None:
    """Enable and start nefia, and wait until its status has no `obstacles`."""
    if is_container():
        _start_in_container(setup)
    elif why := _systemctl("enable", "--now", UNIT):
        hint = "see journalctl -u nefia -u nefia-guard"
        raise ServiceFailed(f"{UNIT} does not start: {why}", changed=True, hint=hint)

    def left() -> str:
        return "; ".join(obstacles(setup.call(GetStatus())))

    if poll_until(lambda: not left(), READY_SECONDS, POLL_SECONDS):
        return
    if why := left():
        raise ServiceFailed(f"nefia runs, but {why}", changed=True, hint="see nefia why")


def how_to_start() -> str:
    """Return the step that starts a configured node, as advice that follows "Next:"."""
    if is_container():
        return "restart the container"
    return "systemctl enable --now nefia (or nefia daemon)"


def _start_in_container(setup: Setup) -> None:
    def answers() -> bool:
        try:
            setup.call(GetStatus())
        except NefiaError:
            return False
        return True

    _tell_supervisor(START)
    if not poll_until(answers, READY_SECONDS, POLL_SECONDS):
        hint = "see the container's log, as with docker logs nefia"
        raise ServiceFailed("the daemon does not start", changed=True, hint=hint)


def _tell_supervisor(message: bytes) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        try:
            sender.sendto(message, socket.MSG_DONTWAIT, str(SUPERVISOR_SOCKET))
        except OSError as error:
            raise ServiceFailed(
                f"nothing in this container would start the daemon: {error.strerror}",
                hint="start it with docker compose up -d, and run this with docker exec -it nefia",
            ) from None


def _systemctl(*words: str) -> str:
    """Return why the command has failed, or ""."""
    argv = ("systemctl", "--no-ask-password", *words)
    try:
        done = subprocess.run(argv, capture_output=True, text=True, timeout=START_SECONDS)
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    if done.returncode == 0:
        return ""
    return done.stderr.strip() or f"exit code {done.returncode}"
