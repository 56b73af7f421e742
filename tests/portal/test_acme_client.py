"""The ACME client trusts only its CA, and imports nothing once the portal may be unable to."""

import sys

import pytest

from tests.lab.hosts import TOOLS, Host, needs
from tests.portal.pebble import Pebble

pytestmark = [pytest.mark.netns, needs(*TOOLS, "pebble")]

PORTAL = """
import pathlib, sys, trio, nefia.portal.server as server
from nefia.api.hub.acme import AcmeState

acme = server.AcmeConfig(directory=sys.argv[1], ca_file=pathlib.Path(sys.argv[2]))
config = server.PortalConfig(name="portal", url="https://localhost", acme=acme)
keeper, plain, state = server._keeper(config, acme, None), server._listen(config, 80), AcmeState()
list(map(server.import_module, server.LATE_IMPORTS))
before = set(sys.modules)

async def ask(request):
    global state
    return (state := getattr(request, "state", state))

async def main():
    keeper._daemon.ask = ask
    async with trio.open_nursery() as tasks:
        tasks.start_soon(server.make_server(keeper.answer_http, None).run, server._listeners(plain))
        await keeper.renew_if_due()
        tasks.cancel_scope.cancel()

trio.run(main)
print(bool(state.certificate), sorted(set(sys.modules) - before), state.error)
"""


def test_it_verifies_the_ca_and_imports_nothing_late(tmp_path):
    with Host() as host, Pebble(tmp_path, host, "127.0.0.1") as pebble:

        def attempt(url=pebble.url, ca=pebble.files.ca):
            output = host.run("env", "-i", sys.executable, "-c", PORTAL, url, str(ca))
            return output.splitlines()[-1].strip()

        (other := tmp_path / "other.pem").write_text(pebble.root)
        assert "CERTIFICATE_VERIFY_FAILED" in attempt(ca=other)
        assert "Hostname mismatch" in attempt(pebble.url.replace("127.0.0.1", "localhost"))
        assert not pebble.requests
        assert attempt(f"{pebble.url}x").endswith("gave no ACME answer, with HTTP status 404")
        assert attempt() == "True []"
