"""OpenSSH between a laptop and an office's server, without any keepalives."""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.lab.hosts import Host
from tests.lab.hub import SERVER
from tests.waiting import LIMIT_SECONDS, until

SSHD_PROGRAM = "/usr/sbin/sshd"
SSH_PROGRAMS = {SSHD_PROGRAM: "openssh-server", "ssh": "openssh-client"}
SSHD = """
ListenAddress {server}
HostKey {key}
AuthorizedKeysFile {key}.pub
StrictModes no
PidFile none
TCPKeepAlive no
"""
OPTIONS = (
    "StrictHostKeyChecking=no",
    "UserKnownHostsFile=/dev/null",
    "BatchMode=yes",
    "TCPKeepAlive=no",
    "ServerAliveInterval=0",  # Debian's ssh would send keepalives in batch mode.
)


def start_sshd(
    server: Host, directory: Path, address: str = SERVER, more_settings: str = ""
) -> None:
    key = directory / "ssh-key"
    settings = directory / "sshd_config"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    settings.write_text(SSHD.format(server=address, key=key) + more_settings)
    server.run("mkdir", "/run/sshd")
    server.keep(SSHD_PROGRAM, "-D", "-f", str(settings))
    until(lambda: server.run("ss", "-Hltn", "sport = :22"), "sshd listens")


@contextmanager
def ssh_from(
    host: Host, directory: Path, program: str, *options: str, address: str = SERVER
) -> Iterator[socket.socket]:
    """Run `program` on the server, and yield the keyboard and screen of `host`."""
    keyboard, terminal = socket.socketpair()
    argv = ["ssh", "-q", "-F", "none", "-i", str(directory / "ssh-key"), *options]
    argv += [*(f"-o{each}" for each in OPTIONS), address, f"printf .; exec {program}"]
    with terminal:
        client = subprocess.Popen([*host.prefix, *argv], stdin=terminal, stdout=terminal)
    with keyboard:
        try:
            keyboard.settimeout(LIMIT_SECONDS)
            assert keyboard.recv(1) == b".", "ssh has not logged in"
            yield keyboard
        finally:
            client.kill()
            client.wait()
