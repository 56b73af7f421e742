"""What nefia's processes know about running in its container image, where there is no systemd."""

import os
from collections.abc import Sequence
from pathlib import Path

SUPERVISOR_SOCKET = Path("/run/nefia-supervisor.sock")
"""The supervisor receives datagrams there: those of sd_notify(3), and `START`."""
DAEMON_PID_FILE = SUPERVISOR_SOCKET.with_name("nefia-daemon.pid")
"""The supervisor writes it, since the image has no program that finds a process."""
START = b"START=1"
"""Asks the supervisor to start the daemon, unless it runs."""
VOLUME = "/data"
"""Where compose.yaml mounts the volume."""
PREPARED_SYSCTLS = ("net.ipv4.ip_forward", "net.netfilter.nf_conntrack_events")
"""scripts/prepare-host sets these to 1."""


def is_container() -> bool:
    """The image sets the variable. Another container may have a systemd, and does not count."""
    return os.environ.get("NEFIA_CONTAINER") == "1"


# Steps that messages advise, and that differ in the container.


def reload_command() -> str:
    # After `docker kill --signal HUP`, the engine would not restart the container when it dies.
    return "docker exec nefia sh -c 'kill -HUP 1'" if is_container() else "systemctl reload nefia"


def stop_command() -> str:
    return "docker compose stop" if is_container() else "systemctl stop nefia"


def signal_command(name: str) -> str:
    """Return what sends a signal to the daemon alone."""
    if is_container():
        return f"docker exec nefia sh -c 'kill -{name} $(cat {DAEMON_PID_FILE})'"
    return f"systemctl kill --kill-whom=main --signal={name} nefia.service"


def guard_log_command() -> str:
    return "docker logs nefia" if is_container() else "journalctl -u nefia-guard"


def how_to_turn_on(sysctls: Sequence[str]) -> str:
    """Return the step that sets these to 1, which a container may not do itself."""
    step = f"set {' and '.join(sysctls)} to 1"
    if not is_container():
        return step
    if all(each in PREPARED_SYSCTLS for each in sysctls):
        return "run scripts/prepare-host on the host"
    if all(each in (*PREPARED_SYSCTLS, "net.ipv6.conf.all.forwarding") for each in sysctls):
        return "run scripts/prepare-host --ipv6 on the host"
    return f"{step} on the host"
