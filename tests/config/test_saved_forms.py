"""Files as people save them give the result of the clean file, or a message with the cause."""

import codecs
import io
import re
import textwrap

import pytest

from nefia.api.sockets import MAX_LINE_BYTES
from nefia.base.errors import InvalidConfiguration, TLSFailed
from nefia.cli.cluster.join import _read_token
from nefia.config.parsing.reactor_files import read_tokens, server_context
from nefia.config.parsing.reader import yaml_text
from nefia.config.parsing.services_block import services_block, with_services_of
from nefia.config.parsing.writer import shared_part
from nefia.config.schema.reactor import ReactorConfig
from nefia.config.tunnel.wg_quick import read_tunnel_file
from nefia.services.reactor.events import HostEvent
from nefia.services.reactor.rules import Rules
from nefia.tls.credentials import load_credentials
from nefia.tls.invitation import Token
from nefia.tls.openssl import serialization
from tests.cli.conftest import environment as environment
from tests.cli.fake_daemon import FakeDaemon, run
from tests.config.workspace import loaded
from tests.tls.certificates import bake, write

CLEAN = """\
cluster:
  enabled: false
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
cluster: {enabled: false, node_id: node-1}
services:
  - &base {name: one, kind: command, run: ["sleep", "60"]}
  - <<: [*base, {kind: hook}]
    name: two
"""
ENCODINGS = [
    lambda text: codecs.BOM_UTF8 + text.encode(),
    lambda text: text.encode("utf-16"),
    lambda text: text.encode("utf-16-le"),
]
RULE = "services: [{name: r, kind: reactor, rules: [{name: a, match: %s, do: [%s]}]}]"
TOKEN = "0123456789abcdef" * 4


@pytest.mark.landing(first=2)
@pytest.mark.parametrize(
    "content",
    [
        *(encode(CLEAN) for encode in ENCODINGS),
        CLEAN.replace("\n", "\r\n").encode(),
        CLEAN.replace(": ", ":\t").encode(),
        re.sub(r"(?m)^[ -]+|: ", lambda m: m[0].replace(" ", "\u00a0"), CLEAN).encode(),
        *(re.sub(r"(?m)^  ", spaces, CLEAN).encode() for spaces in ("\u00a0 ", "\u202f\u2007")),
        CLEAN.replace("\n", "\u00a0\t\r\n").encode(),
        MERGED.encode(),
    ],
)
def test_nefia_yaml_is_read_and_handed_on(tmp_path, content):
    clean = loaded(tmp_path, CLEAN)
    assert loaded(tmp_path, content) == clean
    shared = shared_part(yaml_text(content), tmp_path)
    assert loaded(tmp_path, shared).services == clean.services
    emptied = with_services_of(yaml_text(content), "")
    assert loaded(tmp_path, with_services_of(emptied, services_block(yaml_text(content)))) == clean


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("state_dir: \u201c/var/lib/nefia\u201d", "typographic quotes"),
        ("state_dir: $HOME/nefia", "has a variable"),
        ("state_dir: /srv/${USER}", "has a variable"),
        ("state_dir: /srv/a\u00a0b", "non-breaking space"),
        ("state_dir\u200b: /srv", r"U\+200B \(zero width space\) in its name"),
        ("cluster: {enabled: true\u200b}", "zero width space"),
        ("services: [{name: a, kind: command, run: [\u201csleep\u201d]}]", "typographic quotes"),
        (
            "services: [{name: a, kind: systemd, unit: a, user: b}]",
            "kind command or hook or portal have it",
        ),
        (RULE % ("{data: {a: \u201cb*\u201d}}", "{action: alert}"), "typographic quotes"),
        (RULE % ("{}", "{action: exec, run: [echo,\u00a0hello]}"), "non-breaking space"),
        ("cluster: {<<: 7}", "unknown key"),
        ("cluster: &a {<<: *a, enabled: 7}", "neither true nor false"),
    ],
)
def test_an_unintended_value_is_named(tmp_path, text, cause):
    with pytest.raises(InvalidConfiguration, match=rf"nefia.yaml:2: .*{cause}"):
        loaded(tmp_path, f"# one\n{text}\n")


def test_an_invisible_character_in_a_key_gives_one_error(tmp_path):
    with pytest.raises(InvalidConfiguration) as raised:
        loaded(tmp_path, CLEAN.replace("name: one", "name\u200b: one"))
    [message] = raised.value.details["mistakes"]
    assert "services[0].name: has the invisible character U+200B" in message


def test_a_message_may_be_in_typographic_quotes(tmp_path):
    rule = RULE % ("{}", "{action: alert, payload: {text: \u201cfull\u201d}}")
    [(_, text)] = loaded(tmp_path, rule).services[0].rules[0].do[0].payload
    assert text.parts == ("\u201cfull\u201d",)


@pytest.mark.parametrize("encode", [*ENCODINGS, lambda text: text.replace(" ", "\u00a0").encode()])
def test_a_tunnel_file_is_read(tmp_path, encode):
    key = "A" * 43 + "="
    text = f"[Interface]\nAddress = 10.77.0.1/24\nListenPort = 51820\nPrivateKey = {key}\n\n"
    text += f"[Peer]\n# Name = laptop\nPublicKey = B{key[1:]}\nAllowedIPs = 10.77.0.2/32, ::2/128\n"
    path = tmp_path / "wg0.conf"
    path.write_text(text)
    clean = read_tunnel_file(path)
    path.write_bytes(encode(text))
    assert read_tunnel_file(path) == clean
    assert [peer.name for peer in clean.peers] == ["laptop"]


def test_leading_zeros_are_kept_where_text_will_do(tmp_path):
    text = """
services:
  - name: r
    kind: reactor
    rules: [{name: a, match: {data: {zip: %s}}, do: [{action: enqueue, payload: {zip: %s}}]}]
priority: 010
"""
    config = loaded(tmp_path, text % ("01234", "01234"))
    assert config == loaded(tmp_path, text % ("01234", '"01234"'))
    assert config != loaded(tmp_path, text % ("1234", "1234"))
    assert config.priority == 10


@pytest.mark.parametrize(
    ("written", "matching"),
    [("03", [3, 3.0, "03"]), ('"03"', ["03"]), ("01", [1]), ("3", [3, 3.0])],
)
def test_a_condition_with_leading_zeros_matches_the_number_too(tmp_path, written, matching):
    rule = f"{{name: a, match: {{data: {{hour: {written}}}}}, do: [{{action: enqueue}}]}}"
    config = loaded(tmp_path, f"services: [{{name: r, kind: reactor, rules: [{rule}]}}]")
    rules = Rules(config.services[0].rules)
    hours = [1, 3, 3.0, "03", "3", True]
    events = [HostEvent(id="1", type="t", host="h", data={"hour": hour}) for hour in hours]
    assert [each.data["hour"] for each in events if rules.tasks(each, b"{}")] == matching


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
        (f"{TOKEN} web-1\u200b", "zero width space"),
        (f'{TOKEN} "web-1"', "host in quotes"),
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
    assert server_context(reactor) is not None
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    files.key.write_bytes(
        expected.key.private_bytes(*form, serialization.BestAvailableEncryption(b"x"))
    )
    with pytest.raises(TLSFailed, match="protected by a passphrase"):
        server_context(reactor)


@pytest.mark.parametrize(
    "encode",
    [
        *ENCODINGS,
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: textwrap.indent(text, "  ").replace(" ", "\u00a0").encode(),
        lambda text: text.replace("-\n-", "--").strip().encode(),
    ],
)
def test_certificates_and_keys_are_read(tmp_path, encode):
    files = write(tmp_path / "tls", bake("intermediate", "node-1"))
    expected = load_credentials(files).path
    for path in (files.cert, files.key, files.ca):
        path.write_bytes(encode(path.read_text()))
    assert load_credentials(files).path == expected
    reactor = ReactorConfig(name="r", tls_cert_file=files.cert, tls_key_file=files.key)
    assert server_context(reactor) is not None


def test_the_wrong_kind_of_certificate_file_is_named(tmp_path):
    files = write(tmp_path / "tls", bake("intermediate", "node-1"))
    reactor = ReactorConfig(name="r", tls_cert_file=files.cert, tls_key_file=files.key)
    der = load_credentials(files).certificate.public_bytes(serialization.Encoding.DER)
    for content, cause in ((der, "is binary"), (files.key.read_bytes(), "only: .*PRIVATE KEY")):
        files.cert.write_bytes(content)
        with pytest.raises(TLSFailed, match=cause):
            load_credentials(files)
        with pytest.raises(TLSFailed, match=cause):
            server_context(reactor)


@pytest.mark.parametrize("encode", [str.encode, *ENCODINGS])
@pytest.mark.parametrize(
    "form", ["{}{}\r\n", "{}\n  {}\n", "\u201c{}{}\u201d", "nefia cluster join a:1 --token {}{}"]
)
def test_an_invitation_token_is_read(monkeypatch, encode, form):
    token = Token(bytes(range(16)), bytes(range(200, 232)))
    content = encode(form.format(str(token)[:40], str(token)[40:]))
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
    assert Token.parse(_read_token()) == token


PUSHED = {"task": {"id": "1"}, "changed": True}


@pytest.mark.parametrize("encode", ENCODINGS)
def test_the_limit_of_a_batch_does_not_count_its_layout(tmp_path, encode):
    content = encode('[{"payload": 1},' + " " * MAX_LINE_BYTES + '{"payload": 2}]')
    with FakeDaemon(tmp_path, queue_push={"tasks": []}) as fake:
        assert run("queue", "push", "--batch", "-", stdin=content).exit_code == 0
    assert fake.requests[0].raw["tasks"] == [{"payload": 1}, {"payload": 2}]


@pytest.mark.parametrize("encode", ENCODINGS)
def test_a_payload_is_read(tmp_path, encode):
    with FakeDaemon(tmp_path, queue_push=PUSHED) as fake:
        assert run("queue", "push", "-", stdin=encode('["a", "Jürgen"]\r\n')).exit_code == 0
    assert fake.requests[0].raw["payload"] == ["a", "Jürgen"]


@pytest.mark.landing(first=6)
@pytest.mark.parametrize(
    ("argument", "stdin", "cause"),
    [
        ("-", '"Jürgen"'.encode("cp1252"), "is not UTF-8 text (line 1)"),
        ('"J\udcfcrgen"', b"", "is not UTF-8 text"),
        ("-", '{"a":\u00a01}'.encode(), "Remove a non-breaking space"),
        ("-", "{\u201ca\u201d: 1}".encode(), "Use plain double quotes"),
        ("-", b'{"a": 1}\n{"a": 2}\n', "several values"),
        ("@task.json", b"", "- < FILE"),
        ("-", b"[" + b"1," * MAX_LINE_BYTES + b"1]", f"more than {MAX_LINE_BYTES} bytes"),
    ],
    ids=["piped", "argument", "space", "quotes", "lines", "file", "long"],
)
def test_a_payload_that_would_be_garbled_is_refused(tmp_path, argument, stdin, cause):
    with FakeDaemon(tmp_path, queue_push=PUSHED) as fake:
        assert cause in run("queue", "push", argument, stdin=stdin).stderr
    assert fake.requests == []
