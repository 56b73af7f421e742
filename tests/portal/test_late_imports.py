"""After the portal has dropped its privileges, it may be unable to read its own installation."""

import json
import subprocess
import sys

import pytest

from tests.portal.provider import CLIENT, SECRET, FakeProvider

PORTAL = """
import json, sys, pathlib, trio, nefia.portal.server as server
import pytest
from nefia.portal.openid import Provider

openid = server.OpenIdSettings(issuer=sys.argv[1], client_id=sys.argv[2], client_secret=sys.argv[3])
server.create_app(server.Settings(url="https://a", socket=pathlib.Path("unused"), openid=openid))
provider = Provider(openid, "https://a/callback")
list(map(server.import_module, server.LATE_IMPORTS))
before = set(sys.modules)

async def sign_in():
    attempt = await provider.begin()
    print(attempt.url, flush=True)
    return await provider.finish(json.loads(input()), attempt.cookie)

print(trio.run(sign_in).name, *sorted(set(sys.modules) - before))
"""


@pytest.mark.release
def test_a_sign_in_by_openid_connect_imports_nothing():
    with FakeProvider() as fake:
        argv = [sys.executable, "-c", PORTAL, fake.issuer, CLIENT, SECRET]
        with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as it:
            answer = fake.authorize(it.stdout.readline().strip())
            assert it.communicate(json.dumps(answer))[0].split() == ["anna"]
