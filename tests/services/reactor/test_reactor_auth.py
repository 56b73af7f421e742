"""Authentication by tokens and TLS, and the effect of a reload on it."""

import os
import ssl
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
import trio
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st
from structlog.testing import capture_logs
from trio_websocket import ConnectionClosed, ConnectionRejected, WebSocketRequest

from nefia.base.errors import InvalidConfiguration, ServiceFailed, TLSFailed
from nefia.base.streams import TcpNetwork
from nefia.config.parsing.reactor_files import (
    ALL_HOSTS,
    MAX_TOKENS,
    read_headers,
    read_secret,
    read_tokens,
    server_context,
)
from nefia.services.reactor.auth import Authenticator
from tests.processes import free_ports
from tests.services.reactor.certificates import certified
from tests.services.reactor.driving import (
    ENQUEUE,
    EVENT,
    TENURE,
    FakeNode,
    RecordingNetwork,
    asked,
    connected,
    make_reactor,
    reactor_config,
    rule,
    started,
)
from tests.tls.certificates import Recipe, bake, write
from tests.waiting import LIMIT_SECONDS

pytestmark = pytest.mark.slow

TOKEN = "0123456789abcdef0123456789abcdef"
OTHER = "fedcba9876543210fedcba9876543210"


def written(directory: Path, text: str, mode: int = 0o600) -> Path:
    path = directory / "tokens"
    path.touch(mode=0o600)
    path.write_text(text)
    path.chmod(mode)
    return path


async def test_a_beacon_with_the_token_is_admitted(tmp_path: Path) -> None:
    config = reactor_config(token_file=written(tmp_path, f"{TOKEN}\n{OTHER}\n"))
    async with started(config) as stage:
        for token in (TOKEN, OTHER):
            async with connected(stage.url, token=token) as beacon:
                assert await asked(beacon, EVENT) == {"ack": "1"}
        for wrong in ("", "x" * 32, TOKEN[:-1], f"{TOKEN} {OTHER}"):
            with pytest.raises(ConnectionRejected) as caught:
                async with connected(stage.url, token=wrong):
                    raise AssertionError("let in")
            assert caught.value.status_code == 401
            assert b"permission" in (caught.value.body or b"")


async def test_a_token_speaks_for_its_hosts_only(tmp_path: Path) -> None:
    tokens = written(tmp_path, f"# whose\n{TOKEN} web-* backup\n\n{OTHER} db-1\n")
    async with (
        started(reactor_config(token_file=tokens)) as stage,
        connected(stage.url, token=TOKEN) as beacon,
    ):
        for host in ("db-1", "backup-2", "WEB-1", "*"):
            error = (await asked(beacon, EVENT | {"host": host}))["error"]
            assert (error["code"], error["again"]) == ("permission", False)
        assert stage.node.commands == []
        for host in ("web-1", "backup"):
            assert await asked(beacon, EVENT | {"host": host}) == {"ack": "1"}


@pytest.mark.parametrize("kind", ["nefia.leader_changed", "Nefia.disk_low", "nefia.new"])
async def test_no_beacon_speaks_for_the_cluster(kind: str) -> None:
    async with started() as stage, connected(stage.url) as beacon:
        assert (await asked(beacon, EVENT | {"type": kind}))["error"]["code"] == "permission"
        assert stage.node.commands == []


@pytest.mark.parametrize(
    ("read", "text"),
    [
        (read_secret, f"{TOKEN}\n{OTHER}"),
        (read_headers, TOKEN),
        (read_headers, f"Bearer {TOKEN}: x"),
        (read_headers, f"A: {TOKEN}\0"),
        (read_headers, f"X-Nefia-Signature-256: {TOKEN}"),
    ],
)
def test_a_wrong_secret_is_not_quoted(
    tmp_path: Path, read: Callable[[Path], object], text: str
) -> None:
    with pytest.raises(InvalidConfiguration) as caught:
        read(written(tmp_path, text))
    assert TOKEN not in caught.value.message


@given(st.lists(st.binary(min_size=1), min_size=1, max_size=5), st.binary())
def test_only_a_valid_token_is_accepted(tokens: list[bytes], given_: bytes) -> None:
    authenticator = Authenticator.of(dict.fromkeys(tokens, ALL_HOSTS))
    assert bool(authenticator.hosts_of([(b"authorization", b"Bearer " + given_)])) is (
        given_ in tokens
    )
    assert not authenticator.hosts_of([(b"cookie", b"Bearer " + tokens[0])])
    assert repr(authenticator) == repr(Authenticator.of({b"another": ALL_HOSTS}))
    assert str(tokens[0]) not in repr(authenticator)


@pytest.mark.parametrize(
    ("text", "mode", "says"),
    [
        ("", 0o600, "has no token"),
        ("short", 0o600, "16 or more"),
        ("tokenwithumläutes", 0o600, "ASCII"),
        pytest.param(f"{TOKEN}\n" * (MAX_TOKENS + 1), 0o600, "more than 10000", id="many"),
        (f"{TOKEN} a\n{TOKEN}", 0o600, "line 2 of .* repeats"),
        (f"{TOKEN} a # not b", 0o600, "ends in a comment"),
        (TOKEN, 0o644, "read by others"),
        (TOKEN, 0o620, "read by others"),
    ],
)
def test_unusable_token_files(tmp_path: Path, text: str, mode: int, says: str) -> None:
    with pytest.raises(InvalidConfiguration, match=says):
        read_tokens(written(tmp_path, text, mode))


def test_a_missing_token_file(tmp_path: Path) -> None:
    with pytest.raises(InvalidConfiguration, match="No such file"):
        read_tokens(tmp_path / "none")


async def test_events_over_tls(tmp_path: Path) -> None:
    files = certified(tmp_path)
    config = reactor_config(tls_cert_file=files.cert, tls_key_file=files.key)
    async with (
        started(config) as stage,
        connected(stage.url, context=files.context) as beacon,
    ):
        assert await asked(beacon, EVENT) == {"ack": "1"}
        stage.reactor.fence()
        with trio.fail_after(LIMIT_SECONDS), pytest.raises(ConnectionClosed):
            await beacon.get_message()


@pytest.mark.parametrize("hours_left", [1, -1])
async def test_status_warns_of_a_certificate_until_it_is_renewed(tmp_path, hours_left):
    files = write(tmp_path, bake(Recipe(ids=(), valid=(-48, hours_left)), "127.0.0.1"))
    async with started(reactor_config(tls_cert_file=files.cert, tls_key_file=files.key)) as stage:
        assert f"renew {files.cert}" in stage.reactor.status().warning
        certified(tmp_path)
        await stage.reload()
        assert not stage.reactor.status().warning


async def test_a_beacon_without_tls_is_refused(tmp_path: Path) -> None:
    files = certified(tmp_path)
    config = reactor_config(tls_cert_file=files.cert, tls_key_file=files.key)
    async with started(config) as stage:
        async with await TcpNetwork(1.0).dial(config.listen) as stream:
            await stream.send_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            assert not (await stream.receive_some()).startswith(b"HTTP")
        async with connected(stage.url, context=files.context) as beacon:
            assert await asked(beacon, EVENT) == {"ack": "1"}


async def test_old_versions_of_tls_are_refused(tmp_path: Path) -> None:
    files = certified(tmp_path)
    context = server_context(reactor_config(tls_cert_file=files.cert, tls_key_file=files.key))
    assert context is not None
    assert context.minimum_version is ssl.TLSVersion.TLSv1_2


def test_certificates_that_cannot_be_used(tmp_path: Path) -> None:
    files, other = certified(tmp_path / "a"), certified(tmp_path / "b")
    good = reactor_config(tls_cert_file=files.cert, tls_key_file=files.key)
    server_context(good)
    with pytest.raises(TLSFailed, match="not a certificate and its key"):
        server_context(reactor_config(tls_cert_file=files.cert, tls_key_file=other.key))
    with pytest.raises(TLSFailed, match="holds no certificate, only: PRIVATE KEY"):
        server_context(reactor_config(tls_cert_file=files.key, tls_key_file=files.key))
    with pytest.raises(TLSFailed, match="cannot be read"):
        server_context(reactor_config(tls_cert_file=files.cert, tls_key_file=tmp_path / "none"))
    files.key.chmod(0o644)
    with pytest.raises(TLSFailed, match="read by others"):
        server_context(good)


class TestReload:
    async def test_tokens_are_read_again(self, tmp_path: Path) -> None:
        config = reactor_config(token_file=written(tmp_path, TOKEN))
        async with (
            started(config) as stage,
            connected(stage.url, token=TOKEN) as beacon,
        ):
            written(tmp_path, OTHER)
            await stage.reload()
            with pytest.raises(ConnectionRejected):
                async with connected(stage.url, token=TOKEN):
                    raise AssertionError("let in")
            async with connected(stage.url, token=OTHER):
                pass
            with pytest.raises(ConnectionClosed):
                await asked(beacon, EVENT)
            assert stage.node.commands == []

    async def test_only_a_beacon_whose_hosts_have_changed_is_disconnected(self, tmp_path):
        config = reactor_config(token_file=written(tmp_path, f"{TOKEN} web-*\n{OTHER} web-*"))
        async with (
            started(config) as stage,
            connected(stage.url, token=TOKEN) as narrowed,
            connected(stage.url, token=OTHER) as unchanged,
        ):
            written(tmp_path, f"{TOKEN} web-2\n{OTHER} web-*")
            await stage.reload()
            with pytest.raises(ConnectionClosed):
                await asked(narrowed, EVENT)
            assert await asked(unchanged, EVENT) == {"ack": "1"}

    async def test_a_token_that_is_removed_during_its_handshake(self, tmp_path, monkeypatch):
        accept = WebSocketRequest.accept

        async def reload_and_accept(request):
            written(tmp_path, OTHER)
            await stage.reload()
            return await accept(request)

        monkeypatch.setattr(WebSocketRequest, "accept", reload_and_accept)
        async with started(reactor_config(token_file=written(tmp_path, TOKEN))) as stage:
            with pytest.raises(ConnectionClosed):
                async with connected(stage.url, token=TOKEN) as beacon:
                    await asked(beacon, EVENT)
            assert stage.node.commands == []

    async def test_an_invalid_file_changes_nothing(self, tmp_path: Path) -> None:
        config = reactor_config(token_file=written(tmp_path, TOKEN))
        async with started(config) as stage:
            written(tmp_path, "short")
            with pytest.raises(ServiceFailed, match="keeps its previous configuration"):
                await stage.reload(rules=(rule(ENQUEUE, type="none"),))
            async with connected(stage.url, token=TOKEN) as beacon:
                await asked(beacon, EVENT)
            assert len(stage.node.tasks("events")) == 1

    async def test_rules(self) -> None:
        async with started() as stage, connected(stage.url) as beacon:
            await stage.reload(rules=(rule(ENQUEUE, name="other", host="db-*"),))
            await asked(beacon, EVENT)
            assert stage.node.tasks("events") == []
            await asked(beacon, EVENT | {"host": "db-1"})
            assert len(stage.node.tasks("events")) == 1

    async def test_certificates(self, tmp_path: Path) -> None:
        files = certified(tmp_path)
        config = reactor_config(tls_cert_file=files.cert, tls_key_file=files.key)
        async with started(config) as stage:
            certified(tmp_path, "127.0.0.2")
            await stage.reload()
            with pytest.raises(trio.BrokenResourceError):
                async with connected(stage.url, context=files.context):
                    raise AssertionError("an old certificate")

    async def test_another_address_needs_a_restart(self) -> None:
        async with started() as stage:
            config = stage.reactor.config
            assert not stage.reactor.adopt(evolve(config, listen="127.0.0.1:1"))
            assert not stage.reactor.adopt(evolve(config, check_tcp="127.0.0.1:1"))
            assert stage.reactor.config is config
            assert stage.reactor.adopt(evolve(config, rules=()))


class RedirectingNetwork(RecordingNetwork):
    """A network that ignores the given address and listens on another."""

    async def listen(self, bind_addr: str) -> Sequence[trio.SocketListener]:
        return await super().listen(f"127.0.0.1:{free_ports(1)[0]}")


@pytest.mark.parametrize(
    ("listen", "warnings"),
    [
        ("127.0.0.1:1", []),
        ("[::1]:1", []),
        ("localhost:1", []),
        ("0.0.0.0:1", ["reactor_without_tls"]),
    ],
)
async def test_a_listener_without_tls_is_warned_of(listen: str, warnings: list[str]) -> None:
    async with trio.open_nursery() as nursery:
        reactor = make_reactor(
            reactor_config(listen=listen), FakeNode(), nursery, RedirectingNetwork(1.0)
        )
        with capture_logs() as logs:
            await reactor.start(TENURE)
        assert [log["event"] for log in logs] == warnings
        reactor.fence()


def test_root_may_let_a_group_read(tmp_path: Path) -> None:
    if os.geteuid() != 0:
        pytest.skip("only root's files may have a group")
    assert read_tokens(written(tmp_path, TOKEN, 0o640)) == {TOKEN.encode(): ALL_HOSTS}


def test_case_matters_in_the_token_but_not_in_the_scheme() -> None:
    authenticator = Authenticator.of({b"Secret": ALL_HOSTS})
    assert authenticator.hosts_of([(b"authorization", b"bearer Secret")]) == ALL_HOSTS
    for wrong in (b"bearer secret", b"Basic Secret", b"Secret", b"Bearer"):
        assert not authenticator.hosts_of([(b"authorization", wrong)])
