"""conntrackd reads the configuration for an interface of any name."""

import sys

import pytest

from nefia.services.conntrack.conntrackd import CONFIGURATION
from tests.lab.hosts import TOOLS, Host, needs

pytestmark = pytest.mark.realtime

CONFIGURE = """
import socket, subprocess, sys, trio
from ipaddress import ip_interface
from nefia.services.conntrack import conntrackd
for name in sys.argv[2:]:
    subprocess.run(["ip", "link", "add", "name", name, "type", "bridge"], check=True)
    link = conntrackd.SyncLink("c", name, socket.if_nametoindex(name), ip_interface("10.0.0.1/8"))
    assert [trio.run(conntrackd.configure, link, []) for _ in range(2)] == [True, False]
    asked = subprocess.run(["conntrackd", "-C", sys.argv[1], "-s"], capture_output=True, text=True)
    print(name, *(asked.stdout + asked.stderr).split())
"""


@needs(*TOOLS, "conntrackd")
def test_names_that_its_parser_refuses() -> None:
    names = ["10g0", "sync", "lan+1", "eth0.5"]
    with Host() as host:
        said = host.run(sys.executable, "-c", CONFIGURE, str(CONFIGURATION), *names).splitlines()
        assert host.run("ip", "link").count("altname") == 3
    for line in said:
        # It has read the file, and only finds no daemon to ask.
        assert "can't connect" in line
        assert "invalid interface" not in line
    assert len(said) == len(names)
