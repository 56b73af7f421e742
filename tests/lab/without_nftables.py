"""Lets machines that share this kernel meet one without nftables."""

import ctypes
import errno
import platform
import socket
import struct
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

NETLINK_NETFILTER = 12
SYS_SOCKET = {"x86_64": 41, "aarch64": 198}
# linux/filter.h, linux/seccomp.h and linux/prctl.h
LOAD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
NUMBER, FIRST_ARGUMENT, THIRD_ARGUMENT = 0, 16, 32
RET_ERRNO, RET_ALLOW = 0x0005_0000, 0x7FFF_0000
PR_SET_SECCOMP, SECCOMP_MODE_FILTER = 22, 2


def run_without_nftables(scene: Callable[[], None]) -> None:
    """Run `scene` in a thread, since a seccomp filter stays with its thread and its children."""
    with ThreadPoolExecutor(1, initializer=_refuse_netfilter_sockets) as pool:
        pool.submit(scene).result()


def _refuse_netfilter_sockets() -> None:
    """Answer as a kernel without nfnetlink does."""
    instructions = [  # A jump that does not match goes to the last one.
        (LOAD, 0, 0, NUMBER),
        (JUMP_IF_EQUAL, 0, 5, SYS_SOCKET[platform.machine()]),
        (LOAD, 0, 0, FIRST_ARGUMENT),
        (JUMP_IF_EQUAL, 0, 3, socket.AF_NETLINK),
        (LOAD, 0, 0, THIRD_ARGUMENT),
        (JUMP_IF_EQUAL, 0, 1, NETLINK_NETFILTER),
        (RETURN, 0, 0, RET_ERRNO | errno.EPROTONOSUPPORT),
        (RETURN, 0, 0, RET_ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *it) for it in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, program, 0, 0) == 0, ctypes.get_errno()
