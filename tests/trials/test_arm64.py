"""What can be checked for arm64 on another machine.

qemu translates the system calls of the package's Python for this machine's kernel. It has no
nftables, so no fence in the kernel runs.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from nefia.base import linux, privileges, protection, streams
from nefia.config.files import view
from nefia.linux import netlink, syscalls, wireguard
from nefia.services.virtual_ip import claims
from tests import ROOT
from tests.lab.hosts import needs
from tests.packaged import LOCK
from tests.trials.foreign_python import assert_tests_pass
from tools import conda_python
from tools.debian_package import PREFIX
from tools.debian_system import system

pytestmark = pytest.mark.machines

GLIBC_MINOR = 36
"""That of Debian 12."""
HEADERS = """
stddef.h signal.h sched.h time.h sys/ioctl.h sys/mman.h sys/mount.h sys/prctl.h sys/socket.h
sys/syscall.h net/if.h linux/capability.h linux/filter.h linux/genetlink.h
linux/rtnetlink.h linux/wireguard.h
"""
CONSTANTS = {
    linux: "PR_SET_PDEATHSIG PR_SET_CHILD_SUBREAPER PR_GET_CHILD_SUBREAPER",
    protection: "MCL_CURRENT MCL_FUTURE MCL_ONFAULT",
    view: "MS_BIND MS_REC MS_UNBINDABLE MS_PRIVATE",
    netlink: "SIOCGIFINDEX",
    privileges: "PR_SET_DUMPABLE PR_SET_NO_NEW_PRIVS",
    syscalls: "TIMER_ABSTIME SIGEV_SIGNAL SCHED_RESET_ON_FORK",
}
"""Each module has them under the header's name, after an underscore."""
EXPRESSIONS = {
    "SYS_pidfd_open": linux._SYS_PIDFD_OPEN,
    "SO_ATTACH_FILTER": claims._ATTACH_FILTER,
    "_LINUX_CAPABILITY_VERSION_3": privileges._CAPABILITY_VERSION_3,
    "sizeof(struct itimerspec)": syscalls._ITIMERSPEC.size,
    "sizeof(struct sigevent)": syscalls._SIGEVENT_BYTES,
    "offsetof(struct sigevent, sigev_signo)": syscalls._SIGEVENT_HEAD.size - 8,
    "offsetof(struct sigevent, sigev_notify)": syscalls._SIGEVENT_HEAD.size - 4,
    "sizeof(struct ucred)": streams._UCRED.size,
    "sizeof(struct ifreq)": netlink._IFREQ.size,
    "sizeof(struct nlmsghdr)": netlink._HEADER.size,
    "sizeof(struct nlattr)": netlink._ATTRIBUTE.size,
    "sizeof(struct ifinfomsg)": netlink._LINK.size,
    "sizeof(struct ifaddrmsg)": netlink._ADDRESS_HEADER.size,
    "sizeof(struct rtmsg)": netlink._ROUTE_HEADER.size,
    "sizeof(struct ifa_cacheinfo)": netlink._LIFETIME.size,
    "sizeof(struct genlmsghdr)": wireguard._HEADER.size,
    "IFLA_IFALIAS": netlink._ALIAS,
    "WGDEVICE_A_PRIVATE_KEY": wireguard._PRIVATE_KEY,
    "WGDEVICE_A_LISTEN_PORT": wireguard._LISTEN_PORT,
    "offsetof(struct sock_fprog, filter)": 8,
    "__BYTE_ORDER__": 1234,
}
"""The native formats of `struct` have these sizes on every 64-bit machine."""
PYTHON = """#!/bin/sh
export PYTHONHOME={home} PYTHONPATH={checkout}:{packages} PYTHONDONTWRITEBYTECODE=1
exec qemu-aarch64-static -L {root} {home}/bin/python "$@"
"""
PROGRAM = """
import platform, nefia.daemon.startup, nefia.hub.feature, nefia.portal.process
from nefia.linux import netlink, syscalls
assert platform.machine() == "aarch64"
syscalls.verify_timers()
assert netlink.Netlink(netlink.NETLINK_ROUTE).describe_link(1).names == ["lo"]
"""


def install_wheels(target: Path) -> None:
    glibcs = range(17, GLIBC_MINOR + 1)
    platforms = ["manylinux2014_aarch64", *(f"manylinux_2_{each}_aarch64" for each in glibcs)]
    argv = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--require-hashes"]
    argv += ["--only-binary=:all:", "--no-compile"]
    argv += [f"--target={target}", *(f"--platform={each}" for each in platforms)]
    subprocess.run([*argv, "-r", LOCK], check=True)


def test_the_lock_has_a_wheel_of_each_dependency(tmp_path: Path) -> None:
    install_wheels(tmp_path)
    assert [*tmp_path.rglob("*aarch64*.so")], "pip has taken the wheels of another architecture"


@needs("aarch64-linux-gnu-gcc")
def test_the_numbers_and_structures_of_system_calls_are_those_of_the_headers() -> None:
    values = dict(EXPRESSIONS)
    for module, names in CONSTANTS.items():
        values |= {name: getattr(module, f"_{name}") for name in names.split()}
    lines = ["#define _GNU_SOURCE", *(f"#include <{each}>" for each in HEADERS.split())]
    lines += [f'_Static_assert(({name}) == {value}, "{name}");' for name, value in values.items()]
    argv = ("aarch64-linux-gnu-gcc", "-fsyntax-only", "-x", "c", "-")
    compiled = subprocess.run(argv, input="\n".join(lines), text=True, capture_output=True)
    assert compiled.returncode == 0, compiled.stderr


@needs("mmdebstrap", "qemu-aarch64-static")
def test_the_daemons_modules_load_and_the_guards_timers_fire(tmp_path: Path) -> None:
    root = system("bookworm", "--architectures=arm64", "--variant=extract", "--include=libstdc++6")
    home = conda_python.installation(PREFIX, "aarch64")
    install_wheels(packages := tmp_path / "packages")
    python = tmp_path / "python"
    python.write_text(PYTHON.format(root=root, home=home, checkout=ROOT, packages=packages))
    python.chmod(0o755)
    subprocess.run([python, "-c", PROGRAM], check=True)
    assert_tests_pass(ROOT / "tests/guard/test_kill_timer.py", python)
