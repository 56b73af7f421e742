"""The join port and its client on real sockets, with a man in the middle and with garbage."""

import json
import socket
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from nefia.base.errors import (
    NefiaError,
    PeerUnreachable,
    Permission,
    TLSFailed,
)
from nefia.base.text import parse_address
from nefia.cli.cluster.join_client import Line, _connect, ask
from nefia.provisioning.join_answer import JoinAnswer
from nefia.tls.invitation import Token
from nefia.tls.keystore import CA, CA_KEY, CERT, KEY, MODES, write_file
from tests.daemon.inviting import Scene, new_key, new_scene


@pytest.fixture
async def scene(tmp_path: Path, nursery: trio.Nursery) -> Scene:
    return new_scene(tmp_path, nursery)


async def join(address: str, token: Token) -> JoinAnswer:
    answer, _ = await trio.to_thread.run_sync(ask, address, token, new_key(), "127.0.0.1:7")
    return answer


async def test_no_key_is_sent_that_shares_a_file_with_certificates(scene: Scene) -> None:
    for certificates, key in ((CERT, KEY), (CA, CA_KEY)):
        with (scene.directory / certificates).open("ab") as file:
            file.write((scene.directory / key).read_bytes())
    address, token = await scene.invite()

    def greeting() -> str:
        with _connect(address) as tls:
            return str(Line(tls, 10.0).receive(1 << 20))

    for sent in (await trio.to_thread.run_sync(greeting), (await join(address, token)).authority):
        assert "BEGIN CERTIFICATE" in sent
        assert "PRIVATE KEY" not in sent


class Middle:
    """A man in the middle with a certificate of the same CA: a web server's, or a stolen one."""

    def __init__(self, directory: Path, member: str) -> None:
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(directory / CERT, directory / KEY)
        self._member = member
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"

    def pass_on(self, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
        """Relay one exchange, and apply `change` to the member's answer."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with (
            self._listener,
            self._context.wrap_socket(self._listener.accept()[0], server_side=True) as victim,
            socket.create_connection(parse_address(self._member)) as connection,
            context.wrap_socket(connection) as member,
        ):
            here, there = Line(victim, 10.0), Line(member, 10.0)
            here.send(there.receive(1 << 20))
            there.send(here.receive(1 << 20))
            try:
                answer = there.receive(1 << 20)
            except NefiaError as error:
                answer = {"error": error.to_json()}
            here.send(change(answer))


@pytest.mark.landing(first=1)
@pytest.mark.parametrize("answers_itself", [False, True])
async def test_a_man_in_the_middle_neither_joins_nor_is_believed(
    scene: Scene, nursery: trio.Nursery, answers_itself: bool
) -> None:
    from nefia.cli.cluster.bootstrap import certify

    address, token = await scene.invite()
    stolen = scene.directory / "stolen"
    stolen.mkdir()
    for name in (CA, CA_KEY):
        write_file(stolen / name, (scene.directory / name).read_bytes(), MODES[name])
    certify(stolen, "www.shop.example")
    middle = Middle(stolen, address)
    forged = {"answer": json.dumps({"node_id": "node-2"}), "proof": "00" * 32}
    change = (lambda _: forged) if answers_itself else (lambda answer: answer)
    nursery.start_soon(trio.to_thread.run_sync, middle.pass_on, change)
    wanted = (
        (TLSFailed, "could not prove that it knows the token")
        if answers_itself
        else (Permission, "not valid")
    )
    with pytest.raises(wanted[0], match=wanted[1]):
        await join(middle.address, token)
    assert (await join(address, token)).node_id == "node-2", "the token is still good"


async def test_an_error_from_anyone_cannot_control_the_terminal(
    scene: Scene, nursery: trio.Nursery
) -> None:
    address, token = await scene.invite()
    middle = Middle(scene.directory, address)
    error = {"code": "permission", "message": "no\x1b[2J", "hint": "x" * 5000, "changed": "\x1b"}
    nursery.start_soon(trio.to_thread.run_sync, middle.pass_on, lambda _: {"error": error})
    with pytest.raises(Permission) as refused:
        await join(middle.address, token)
    assert refused.value.message == "no[2J"
    assert len(refused.value.hint) < 5000
    assert refused.value.changed is False


async def test_a_malformed_error_is_no_answer(scene: Scene, nursery: trio.Nursery) -> None:
    address, token = await scene.invite()
    middle = Middle(scene.directory, address)
    nursery.start_soon(trio.to_thread.run_sync, middle.pass_on, lambda _: {"error": "no"})
    with pytest.raises(PeerUnreachable, match="the answer is malformed"):
        await join(middle.address, token)


@pytest.mark.release
async def test_garbage_affects_no_other_caller(scene: Scene) -> None:
    address, token = await scene.invite()
    silent = [socket.create_connection(parse_address(address)) for _ in range(80)]
    with socket.create_connection(parse_address(address)) as plain:
        plain.sendall(b"GET / HTTP/1.1\r\n\r\n" * 10)

    def send(line: bytes) -> bytes:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with (
            socket.create_connection(parse_address(address)) as connection,
            context.wrap_socket(connection) as tls,
        ):
            Line(tls, 5.0).receive(1 << 20)
            try:
                tls.sendall(line)
                return tls.recv(1000)
            except OSError:
                return b""

    questions: list[object] = [5, [], {}, {"request": 1, "address": "a:1", "proof": ""}]
    questions += [{"request": "x", "address": "a:1", "proof": "é", "node_id": "node-1"}]
    lines = [json.dumps(each).encode() + b"\n" for each in questions]
    for line in (*lines, b"\xff\n", b"[" * 10_000 + b"\n", b"x" * 100_000):
        assert await trio.to_thread.run_sync(send, line) == b""
    assert (await join(address, token)).node_id == "node-2"
    for connection in silent:
        connection.close()
