"""Each client of HTTPS trusts the machine's CAs, even if its Python has a list of its own."""

import os
import subprocess
import sys

import pytest

from tests.alerts.servers import WebServer, tls_of
from tests.services.reactor.certificates import certified

BUNDLE = "/etc/ssl/certs/ca-certificates.crt"
CLIENTS = {
    "context": """
import sys, urllib.request
from nefia.tls.https import client_context
urllib.request.urlopen(sys.argv[1], context=client_context(None))
""",
    "alert": """
import sys
from nefia.alerts.delivery import Delivery
sys.exit(Delivery(sys.argv[1], None).run().error or None)
""",
    "webhook": """
import sys, trio
from nefia.services.reactor.actions import _new_client
trio.run(_new_client().get, sys.argv[1])
""",
}

pytestmark = [
    pytest.mark.realtime,
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount over the machine's CAs"),
    pytest.mark.skipif(not os.path.isfile(BUNDLE), reason="needs Debian's list of CAs"),
]


def run_client(program, url, machines_ca):
    """Run the program with this CA in place of the machine's, and with no variable of OpenSSL."""
    script = f'mount --bind "$0" {BUNDLE} && exec env -i "$@"'
    argv = ("unshare", "--mount", "sh", "-c", script, machines_ca, sys.executable, "-c", program)
    return subprocess.run([*argv, url], capture_output=True, text=True)


@pytest.mark.parametrize("client", CLIENTS)
def test_a_client_trusts_what_the_machine_trusts(client, tmp_path):
    office = certified(tmp_path / "office")
    office.ca.chmod(0o644)  # The user nobody sends the alerts.
    with WebServer(tls=tls_of(office)) as server:
        refused = run_client(CLIENTS[client], server.ping_url, BUNDLE)
        assert refused.returncode == 1
        assert not server.pings

        trusted = run_client(CLIENTS[client], server.ping_url, office.ca)
        assert trusted.returncode == 0, trusted.stderr
        assert len(server.pings) == 1
