"""Netlink messages: their bytes, and the kernel's answers."""

import errno
import gc
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from ipaddress import ip_interface

import pytest

from nefia.linux.netlink import (
    ACK,
    MAX_ANSWER_BYTES,
    NETLINK_ROUTE,
    Address,
    Netlink,
    delete_address,
    delete_link,
    message,
    packed,
)
from tests.lab.hosts import Host, needs_hosts

UNKNOWN_KIND = 9998


@pytest.fixture
def netlink() -> Iterator[Netlink]:
    with closing(Netlink(NETLINK_ROUTE)) as opened:
        yield opened


def test_the_removal_of_a_link_is_by_index() -> None:
    header = "20000000 1100 0500 00000000 00000000"
    link = "00 00 0000 07000000 00000000 00000000"
    assert delete_link(7).hex() == (header + link).replace(" ", "")


def test_the_removal_of_an_ipv4_address() -> None:
    header = "20000000 1500 0500 00000000 00000000"
    made = delete_address(Address(packed("192.0.2.10"), 24, 7))
    assert made.hex() == (header + "02 18 00 00 07000000 0800 0200 c000020a").replace(" ", "")


def test_an_existing_object_is_found(netlink: Netlink) -> None:
    assert netlink.find_link("lo") == 1
    assert (1, ip_interface("127.0.0.1/8")) in netlink.addresses()


def test_a_missing_object_is_not_found(netlink: Netlink) -> None:
    assert netlink.find_link("no-such-link") is None


def test_without_file_descriptors_it_still_knows(netlink: Netlink) -> None:
    """A failed lookup must not count as absence, so a lookup needs no new file descriptor."""
    program = (
        "import resource, socket\n"
        "from nefia.linux.netlink import NETLINK_ROUTE, Netlink\n"
        "netlink = Netlink(NETLINK_ROUTE)\n"
        "resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))\n"
        "try:\n"
        "    socket.socket()\n"
        "except OSError:\n"
        "    print(netlink.find_link('lo'), netlink.find_link('no-such-link'))\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.stdout == "1 None\n", done.stderr


def test_a_failed_lookup_is_no_absence(netlink: Netlink, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_of: object) -> None:
        raise PermissionError

    monkeypatch.setattr("nefia.linux.netlink.fcntl.ioctl", refuse)
    with pytest.raises(PermissionError):
        netlink.find_link("lo")


@needs_hosts
def test_the_removal_of_nothing_is_no_error(netlink: Netlink) -> None:
    removal = delete_link(2**31 - 1)
    netlink.request_gone(removal)
    with pytest.raises(OSError, match="No such device") as caught:
        netlink.request(removal)
    assert caught.value.errno == errno.ENODEV


def test_other_errors_are_raised(netlink: Netlink) -> None:
    with pytest.raises(OSError, match="not supported") as caught:
        netlink.request_gone(message(UNKNOWN_KIND, ACK))
    assert caught.value.errno == errno.EOPNOTSUPP


@needs_hosts
def test_a_long_list_is_read_to_its_end() -> None:
    """The wanted address may be in any part of the kernel's dump."""
    count = MAX_ANSWER_BYTES // 80 * 2
    lines = "\n".join(f"address add 10.9.{n // 250}.{n % 250}/32 dev lo" for n in range(count))
    last = f"10.9.{(count - 1) // 250}.{(count - 1) % 250}/32"
    program = (
        "from nefia.linux.netlink import NETLINK_ROUTE, Netlink\n"
        "netlink = Netlink(NETLINK_ROUTE)\n"
        "found = {str(each) for each in netlink.dump_addresses()}\n"
        f"for address in ('127.0.0.1/8', '10.9.0.0/32', '{last}', '10.9.255.255/32'):\n"
        "    print(address in found)\n"
        "print(netlink.find_link('lo'))\n"
    )
    with Host() as host:
        subprocess.run((*host.prefix, "ip", "-batch", "-"), input=lines, text=True, check=True)
        assert host.run(sys.executable, "-c", program).split() == [
            "True",
            "True",
            "True",
            "False",
            "1",
        ]


def test_a_subsystem_that_the_kernel_lacks_is_an_error_without_a_traceback(monkeypatch):
    unraisable = []
    monkeypatch.setattr("sys.unraisablehook", unraisable.append)
    with pytest.raises(OSError, match="Protocol not supported"):
        Netlink(99)
    gc.collect()
    assert not unraisable
