"""The Unix socket for a proxy, whose place no other user can take on a standby."""

import errno
import os
import stat
import tempfile
from pathlib import Path

import httpx2
import pytest
import trio

from nefia.base.errors import NefiaError
from nefia.config.parsing.portal_files import problems
from nefia.config.schema.portal import PortalConfig
from nefia.portal import server
from tests.base.echo_app import app


@pytest.fixture
def path():
    with tempfile.TemporaryDirectory() as directory:  # pytest's own is too long for a socket.
        yield Path(directory, "portal.sock")


def portal_at(path: Path) -> PortalConfig:
    return PortalConfig(name="portal", url="https://a.example", listen=f"unix:{path}")


def refusal(path: Path) -> str:
    try:
        server._listen(portal_at(path))[0].close()
    except NefiaError as error:
        return error.message
    return ""


async def test_it_replaces_the_socket_of_its_last_run_and_serves(path, nursery):
    assert not refusal(path)
    [socket] = server._listen(portal_at(path))
    assert stat.S_IMODE(path.stat().st_mode) == 0o666
    listener = trio.SocketListener(trio.socket.from_stdlib_socket(socket))
    nursery.start_soon(server.make_server(app, None).run, [listener])
    assert "serves" in refusal(path)
    transport = httpx2.AsyncHTTPTransport(uds=str(path), verify=False)
    async with httpx2.AsyncClient(transport=transport) as proxy:
        answer = await proxy.get("http://localhost/", headers={"X-Forwarded-For": "192.0.2.3"})
    assert answer.text == "from 192.0.2.3."


@pytest.mark.parametrize("mode", [0o1777, 0o770])
def test_a_directory_that_others_can_write_is_refused(path, mode):
    path.parent.chmod(mode)
    assert "another user could take the place" in refusal(path)
    assert refusal(path) in problems(portal_at(path))


@pytest.mark.skipif(os.geteuid() != 0, reason="gives a directory away")
def test_a_directory_below_that_of_another_user_is_refused(path):
    path.mkdir(0o755)
    os.chown(path.parent, 65534, -1)
    assert "another user could take the place" in refusal(path / "inner.sock")


def test_it_makes_no_directory_and_deletes_no_file(path):
    assert "No such file or directory" in refusal(path / "inner.sock")
    path.write_text("kept")
    assert "is not a socket" in refusal(path)
    for wrong in (path, path / "inner.sock"):  # A standby says so before it has to listen.
        assert refusal(wrong) in problems(portal_at(wrong))
    assert path.read_text() == "kept"


def test_a_symlink_on_the_way_is_refused(path):
    path.symlink_to(path.parent)
    assert "is a symlink" in refusal(path / "inner.sock")


def test_a_directory_that_the_sandbox_closes_is_explained(path, monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(server.socket, "create_server", refuse)
    assert "nefia-guard.service" in refusal(path)
