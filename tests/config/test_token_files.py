"""What people write around tokens never becomes one, and no real token is taken for it."""

import re
import subprocess
from base64 import b64encode
from random import Random

import pytest

from nefia.base.errors import InvalidConfiguration
from nefia.cli.event import _token_for
from nefia.config.parsing.reactor_files import matches_host, read_headers, read_secret, read_tokens
from tests.cli.fake_daemon import run

TOKEN = "6f1c0e5ab2d94c7788e3a1f09b5d2c44"
DECORATIONS = [
    "-" * 20,
    "=-" * 20,
    "/" * 20,
    "+=====+-----+=====+----|",
    "- " * 10,
    "\u2500" * 20,
    "// the web servers",
    "-------------------- staging",
    "\u200b# pasted from a page",
]
TITLES = [
    "ProductionTokens2026",
    "old-tokens-of-2025-for-the-web-servers",
    "//staging-tokens-2026",
    "//TokensForStaging",
    "//old-tokens-of-2025 web-1 db-1",
    "//https://wiki.example.com/tokens",
    "//für-die-produktion",
    "//the-intern's-laptop",
    "//rotated@2026-01-15",
    ";staging_tokens_v2",
    "/*staging-tokens*/",
    "=====staging======",
    "[staging-web-tokens]",
    "production-webservers tokens",
    "ProductionTokens2026 (old)",
    "staging_tokens_v2 of web-1 and web-2",
    "PRODUCTION-SERVERS 2026-01-15",
]


@pytest.fixture
def saved(tmp_path):
    def save(content):
        path = tmp_path / "secrets"
        path.touch(0o600)
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return path

    return save


@pytest.mark.parametrize("line", DECORATIONS)
def test_a_decoration_is_no_secret(saved, line):
    assert read_tokens(saved(f"{line}\n{TOKEN} a\n{line}\n")) == {TOKEN.encode(): ("a",)}
    assert read_secret(saved(f"{line}\n{TOKEN}\n")) == TOKEN.encode()
    assert read_headers(saved(f"{line}\nX-Key: {TOKEN}\n")) == {"X-Key": TOKEN}
    with pytest.raises(InvalidConfiguration, match="has no token"):
        read_tokens(saved(line))


@pytest.mark.parametrize("line", TITLES)
def test_a_title_is_refused_instead_of_becoming_a_secret(saved, line):
    with pytest.raises(InvalidConfiguration, match="line 1 of"):
        read_tokens(saved(f"{line}\n{TOKEN} a\n"))
    with pytest.raises(InvalidConfiguration, match="a comment begins with #"):
        read_secret(saved(f"{line}\n{TOKEN}\n"))


@pytest.mark.parametrize("second", ["3f2a9c1b7d4e5f603f2a9c1b7d4e5f60", "q8Zr0Lw+3vKxT1bYh5Nd9A=="])
@pytest.mark.parametrize("between", [" ", ", ", " web-1 "])
def test_a_second_token_is_no_host(saved, second, between):
    with pytest.raises(InvalidConfiguration, match="line 1 of") as raised:
        read_tokens(saved(f"{TOKEN}{between}{second}"))
    assert second not in raised.value.message


@pytest.mark.parametrize("line", ["correct-horse-battery-staple", "correct-horse-battery mail"])
def test_a_sender_keeps_a_token_that_the_reactor_would_ask_about(saved, line):
    assert _token_for("mail", saved(line)) == line.split()[0]


def test_a_host_in_brackets_matches_the_same(saved):
    [hosts] = read_tokens(saved("correct-horse-battery-staple [m]ail")).values()
    assert matches_host("mail", hosts)


@pytest.mark.parametrize("secret", [TOKEN, "q8Zr0Lw/3vKxT1bYh5Nd9A==", "X-Key: hunter2"])
def test_a_secret_in_place_of_its_file_is_not_quoted(tmp_path, secret):
    config = tmp_path / "nefia.yaml"
    config.write_text(f"services: [{{name: r, kind: reactor, token_file: '{secret}'}}]")
    checked = run("config", "check", str(config))
    assert "token_file: names no file" in checked.stderr
    assert secret not in checked.output


def test_any_word_is_a_token_if_it_is_marked(saved):
    line = "//my-own-long-token"
    assert read_tokens(saved(f"{line} *")) == {line.encode(): ("*",)}
    assert read_secret(saved(line)) == line.encode()


@pytest.mark.parametrize("size", [16, 32, 64])
def test_random_tokens_may_begin_like_a_comment(saved, size):
    random = Random(size)
    tokens = [b64encode(b"\xff\xf3" + random.randbytes(size - 2)) for _ in range(2000)]
    assert all(token.startswith(b"//") for token in tokens)
    assert [*read_tokens(saved(b"\n".join(tokens)))] == tokens


@pytest.mark.parametrize(
    "line",
    [
        "//q8Zr0Lw+3vKxT1bYh5Nd9= web-1",
        "x" * 32,
        "correct-horse-battery-staple web-1 ip-10-0-0-1.ec2.internal i-0123456789abcdef0",
        "correct-horse-battery-staple Web-Server-Frankfurt-01",
        f"{TOKEN} [3]f2a9c1b7d4e5f603f2a9c1b7d4e5f60",
        "correct-horse-battery-staple [m]ail db-* 10.0.0.1",
        "k3J9_xQw-7pLz0aB4mVt mail",
    ],
)
def test_a_real_token_stays_one(saved, line):
    token, *hosts = line.split()
    assert read_tokens(saved(line)) == {token.encode(): tuple(hosts) or ("*",)}


@pytest.mark.parametrize(
    "host", ["web-1", "web-1.example.com", "web-1.example.com:", "stagingwebserver01", "10.0.0.1"]
)
@pytest.mark.parametrize(
    "token", [TOKEN, "q8Zr0Lw+3vKxT1bYh5Nd9A==", "0b5e8c1d-7a3f-4e21-9c44-5d2f6a7b8c90"]
)
def test_a_host_before_its_token_is_named(saved, host, token):
    with pytest.raises(InvalidConfiguration, match=r"line 1 .* host before the token") as raised:
        read_tokens(saved(f"{host} {token}"))
    assert token not in raised.value.message


def test_a_domain_name_is_no_token_even_before_a_passphrase(saved):
    with pytest.raises(InvalidConfiguration, match="does not begin with a token"):
        read_tokens(saved("web-1.example.com correct-horse-battery-staple"))


@pytest.mark.parametrize(
    "line",
    ["Production-Tokens:", f"{TOKEN},web-1", f"{TOKEN}:web-1", f'"{TOKEN}"', f"TOKEN={TOKEN}"],
)
def test_config_check_refuses_an_unclear_line(saved, tmp_path, line):
    path, config = saved(f"q8Zr0Lw+3vKxT1bYh5Nd9A==\n{line}\n"), tmp_path / "nefia.yaml"
    config.write_text(f"services: [{{name: r, kind: reactor, token_file: {path}}}]")
    checked = run("config", "check", str(config))
    assert (checked.exit_code, checked.stderr.count(str(path))) == (2, 1)
    assert f"line 2 of {path} would be one token for every host" in checked.stderr
    assert line not in checked.stderr
    saved(f"{line.split()[0]} *")
    assert run("config", "check", str(config)).exit_code == 0


@pytest.mark.parametrize("sign", ["//", "/*", "--", "<!--"])
def test_a_comment_after_a_token_names_no_hosts(saved, sign):
    assert read_tokens(saved(f"{TOKEN} web-1 {sign} not db-1")) == {TOKEN.encode(): ("web-1",)}
    with pytest.raises(InvalidConfiguration, match="ends in a comment"):
        read_tokens(saved(f"{TOKEN} {sign} for web-1"))


@pytest.mark.parametrize(
    ("read", "text"),
    [
        (read_tokens, f"{TOKEN}ä"),
        (read_tokens, f"{TOKEN} münchen"),
        (read_secret, f"{TOKEN}ä"),
        (read_headers, "X-Site: München"),
    ],
)
def test_another_encoding_is_named_unless_in_a_comment(saved, read, text):
    with pytest.raises(InvalidConfiguration, match=r"line 2 .* is not UTF-8"):
        read(saved(f"# München\n{text}".encode("cp1252")))


def test_a_private_key_is_no_list_of_tokens(saved):
    with pytest.raises(InvalidConfiguration, match="line 1"):
        read_tokens(saved(f"-----BEGIN PRIVATE KEY-----\n{TOKEN}\n-----END PRIVATE KEY-----\n"))


def test_a_host_after_a_comma_is_refused_whatever_the_token(saved):
    random = Random(1)
    for _ in range(200):
        alphabet = random.choice(("0123456789abcdef", "abcxyz019-_", "abcXYZ019+", "abcdefg."))
        token = "k" + "".join(random.choices(alphabet, k=random.randint(15, 40)))
        line = token + random.choice((",web-1", ";web-1", ",db-*,web-1"))
        with pytest.raises(InvalidConfiguration, match="one token for every host") as raised:
            read_tokens(saved(line))
        assert token not in raised.value.message


@pytest.mark.parametrize("listen", ["127.0.0.1:9500", "[::1]:9500", "0.0.0.0:9500"])
@pytest.mark.parametrize("name", ["plain", "it's a $HOME; really"])
def test_a_listener_needs_tokens_and_the_printed_command_makes_them(tmp_path, listen, name):
    config = tmp_path / name / "nefia.yaml"
    config.parent.mkdir()
    config.write_text(f"services:\n- name: r\n  kind: reactor\n  listen: '{listen}'\n")
    refused = run("config", "check", str(config))
    assert refused.exit_code == 2

    key, command = re.search(r"write (token_file: \S+),.*: (sh -c .*)", refused.stderr).groups()
    subprocess.run(["sh", "-c", command], check=True)
    config.write_text(f"{config.read_text()}  {key}\n")
    assert run("config", "check", str(config)).exit_code == 0

    again = subprocess.run(["sh", "-c", command], check=False, capture_output=True)
    assert again.returncode, "it must not replace the tokens that are in use"
