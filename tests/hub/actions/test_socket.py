"""The portal's socket serves only the portal's actions, and only a few at a time."""

import json
import os
import stat
from functools import partial

import pytest
import trio
import trio.testing

from nefia.admin.server import PORTAL_LINE_BYTES, serve_portal
from nefia.api.hub.portal import MAX_CONNECTIONS

pytestmark = pytest.mark.slow

ME = b'{"action": "portal_me", "secret": "s"}\n'


@pytest.fixture
async def served(nursery, tmp_path):
    """Return the socket's path, and the requests that its handler has got and never answers."""
    path, handled = tmp_path / "portal.sock", []
    uid = 65534 if os.geteuid() == 0 else os.geteuid()
    serve = partial(serve_portal, path, lambda request, _: handled.append(request), uid=uid)
    await nursery.start(serve)
    assert (path.stat().st_uid, stat.S_IMODE(path.stat().st_mode)) == (uid, 0o600)
    return path, handled


async def error_of(stream):
    with trio.fail_after(10):
        return json.loads(await stream.receive_some())["error"]["code"]


@pytest.mark.parametrize(
    ("asked", "code"),
    [
        ({"action": "status"}, "permission"),
        ({"action": "watch"}, "permission"),
        ({"action": "queue_push", "payload": 1}, "permission"),
        ({"action": "tunnel_remove", "name": "a"}, "permission"),
        ({"action": "sign_in_link"}, "permission"),
        ({"action": "portal_me", "secret": "s", "consistency": "local"}, "invalid_argument"),
        ({"action": "portal_me", "secret": "s" * PORTAL_LINE_BYTES}, "too_large"),
    ],
)
async def test_nothing_else_reaches_the_handler(served, asked, code):
    path, handled = served
    async with await trio.open_unix_socket(path) as stream:
        await stream.send_all(json.dumps(asked).encode() + b"\n" + ME)
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert [each.action for each in handled] == ["portal_me"]
        assert await error_of(stream) == code


async def test_a_flood_is_held_to_one_request_on_each_of_a_few_connections(served):
    path, handled = served
    streams = [await trio.open_unix_socket(path) for _ in range(MAX_CONNECTIONS)]
    for stream in streams:
        await stream.send_all(ME * 20)
    await trio.testing.wait_all_tasks_blocked(0.2)
    assert len(handled) == MAX_CONNECTIONS
    streams.append(await trio.open_unix_socket(path))
    assert await error_of(streams[-1]) == "overloaded"
    for stream in streams:
        await stream.aclose()
