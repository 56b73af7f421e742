"""Files as people save them give the result of the clean file, or a message with the cause."""

from __future__ import annotations

import codecs
import re

import pytest

from nefia.admin import MAX_LINE_BYTES
from nefia.base.errors import InvalidConfiguration, TLSFailed
from nefia.config import load
from nefia.config.parsing.reactor_files import read_tokens, server_context
from nefia.config.parsing.reader import yaml_text
from nefia.config.parsing.writer import shared_part
from nefia.config.schema.reactor import ReactorConfig
from nefia.tls.credentials import load_credentials
from nefia.tls.openssl import serialization
from tests.cli.conftest import environment as environment
from tests.cli.fake_daemon import FakeDaemon, run
from tests.tls.certificates import bake, write

CLEAN = """\
cluster:
  node_id: node-1 # München
services:
  - name: one
    kind: command
    run: ["sleep", "60"]
  - name: two
    kind: command
    run: ["sleep", "60"]
"""
MERGED = """\
cluster: {node_id: node-1}
services:
  - &base {name: one, kind: command, run: ["sleep", "60"]}
  - <<: [*base, {kind: hook}]
    name: two
"""
ENCODINGS = [lambda text: codecs.BOM_UTF8 + text.encode(), lambda text: text.encode("utf-16")]
TOKEN = "0123456789abcdef" * 4


def loaded(directory, content):
    path = directory / "nefia.yaml"
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return load(path, state_dir=None, environ={}, is_root=False)


@pytest.mark.parametrize(
    "content",
    [
        *(encode(CLEAN) for encode in ENCODINGS),
        CLEAN.replace("\n", "\r\n").encode(),
        CLEAN.replace(": ", ":\t").encode(),
        re.sub(r"(?m)^[ -]+|: ", lambda m: m[0].replace(" ", "\u00a0"), CLEAN).encode(),
        MERGED.encode(),
    ],
)
def test_nefia_yaml_is_read_and_handed_on(tmp_path, content):
    clean = loaded(tmp_path, CLEAN)
    assert loaded(tmp_path, content) == clean
    shared, _ = shared_part(yaml_text(content), tmp_path)
    assert loaded(tmp_path, shared).services == clean.services


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("state_dir: \u201c/var/lib/nefia\u201d", "typographic quotes"),
        ("state_dir: $HOME/nefia", "has a variable"),
        ("state_dir: /srv/${USER}", "has a variable"),
        ("state_dir: /srv/a\u00a0b", "non-breaking space"),
        ("cluster: {<<: 7}", "unknown key"),
        ("cluster: &a {<<: *a, enabled: 7}", "neither true nor false"),
    ],
)
def test_what_cannot_be_meant_is_named(tmp_path, text, cause):
    with pytest.raises(InvalidConfiguration, match=rf"nefia.yaml:2: .*{cause}"):
        loaded(tmp_path, f"# one\n{text}\n")


def test_leading_zeros_are_kept_where_text_will_do(tmp_path):
    text = """
services:
  - name: r
    kind: reactor
    rules: [{name: a, match: {data: {zip: %s}}, do: [{action: enqueue, payload: {zip: %s}}]}]
priority: 010
"""
    config = loaded(tmp_path, text % ("01234", "01234"))
    assert config == loaded(tmp_path, text % ('"01234"', '"01234"'))
    assert config != loaded(tmp_path, text % ("1234", "1234"))
    assert config.priority == 10


def tokens_in(directory, content):
    path = directory / "tokens"
    path.touch(0o600)
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return read_tokens(path)


@pytest.mark.parametrize("encode", [str.encode, *ENCODINGS])
@pytest.mark.parametrize("between", [" ", ", ", ",", "; ", "\u00a0"])
def test_tokens_are_read(tmp_path, encode, between):
    content = encode(f"{TOKEN} web-1{between}db-[1,2]\r\n{TOKEN[:32]}\r\n")
    expected = {TOKEN.encode(): ("web-1", "db-[1,2]"), TOKEN[:32].encode(): ("*",)}
    assert tokens_in(tmp_path, content) == expected


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (f"{TOKEN[:40]}\n{TOKEN[40:]} web-1", "first part of a token"),
        (f"{'x' * 64}\n{'y' * 22}==", "first part of a token"),
        (f"{TOKEN} ,", "no host"),
    ],
)
def test_a_broken_token_is_named(tmp_path, text, cause):
    with pytest.raises(InvalidConfiguration, match=f"line 1 .*{cause}"):
        tokens_in(tmp_path, text)


def test_a_chain_may_begin_with_the_ca(tmp_path):
    files = write(tmp_path / "tls", bake("intermediate", "node-1"))
    expected = load_credentials(files)
    reactor = ReactorConfig(name="r", tls_cert_file=files.cert, tls_key_file=files.key)
    blocks = re.findall(r"(?s)-----BEGIN.*?END CERTIFICATE-----\n", files.cert.read_text())
    files.cert.write_text("".join(reversed(blocks)))
    assert load_credentials(files).path == expected.path
    with pytest.raises(TLSFailed, match="a chain begins with the server's"):
        server_context(reactor)
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    files.key.write_bytes(
        expected.key.private_bytes(*form, serialization.BestAvailableEncryption(b"x"))
    )
    with pytest.raises(TLSFailed, match="protected by a passphrase"):
        server_context(reactor)


PUSHED = {"task": {"id": "1"}, "changed": True}


@pytest.mark.parametrize("encode", ENCODINGS)
def test_a_payload_is_read(tmp_path, encode):
    with FakeDaemon(tmp_path, queue_push=PUSHED) as fake:
        assert run("queue", "push", "-", stdin=encode('"Jürgen"\r\n')).exit_code == 0
    assert fake.requests[0].raw["payload"] == "Jürgen"


@pytest.mark.parametrize(
    ("argument", "stdin", "cause"),
    [
        ("-", '"Jürgen"'.encode("cp1252"), "is not UTF-8 text (line 1)"),
        ('"J\udcfcrgen"', b"", "is not UTF-8 text"),
        ("-", b"[" + b"1," * MAX_LINE_BYTES + b"1]", f"more than {MAX_LINE_BYTES} bytes"),
    ],
    ids=["piped", "argument", "long"],
)
def test_a_payload_that_would_be_garbled_is_refused(tmp_path, argument, stdin, cause):
    with FakeDaemon(tmp_path, queue_push=PUSHED) as fake:
        assert cause in run("queue", "push", argument, stdin=stdin).stderr
    assert fake.requests == []
