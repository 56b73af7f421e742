"""The portal's keys and files, and `nefia portal init`."""

import os
from datetime import UTC, datetime, timedelta

import pytest

from nefia.base.errors import InvalidConfiguration
from nefia.config.kinds import problems
from nefia.config.parsing import portal_files
from nefia.services.checks.eligibility import why_unreadable
from tests.cli.conftest import environment as environment
from tests.cli.fake_daemon import run
from tests.config.portal_hub import hub as hub
from tests.config.portal_hub import loaded
from tests.services.reactor.certificates import certified

USER = ("--user", "nobody") if os.geteuid() == 0 else ()
PLAIN = "url: https://a.example, listen: '127.0.0.1:80'"
ACME = "acme: {directory: 'https://ca.invalid'}"
CLIENT = "issuer: 'https://i', client_id: c"
GOOGLE = "issuer: 'https://accounts.google.com', client_id: c"
GITLAB = "issuer: 'https://gitlab.com', client_id: c"


def init(hub, url, cert, key):
    files = ("--cert", str(cert), "--key", str(key))
    return run("portal", "init", "--config", str(hub), url, *files, *USER)


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ("url: https://a.example", "listen: must be on loopback"),
        ("url: https://a.example, listen: '0.0.0.0:80'", "listen: must be on loopback"),
        ("url: http://a.example, listen: '127.0.0.1:80'", "in the clear"),
        ("url: https://a.example/vpn, listen: '127.0.0.1:80'", "without a path"),
        ("url: https://a.example, tls_cert_file: c", "tls_key_file: is missing"),
        ("url: https://a.example, listen: /run/p.sock", "write unix: and an absolute path"),
        ("url: https://a.example, listen: 'unix:run/p.sock'", "an absolute path"),
        (f"url: https://a.example, listen: 'unix:/{'p' * 107}'", "up to 107"),
        ("url: https://a, listen: 'unix:/p', tls_cert_file: c, tls_key_file: k", "no certificate"),
        (f"url: https://192.0.2.1, {ACME}", "acme needs a DNS name"),
        (
            f"url: https://a, tls_cert_file: c, tls_key_file: k, {ACME}",
            "cannot be used together with acme",
        ),
        (f"url: https://a, listen: 'unix:/p', {ACME}", "takes no certificate"),
        ("url: https://a, acme: {email: it@a}", "directory: is missing"),
        ("url: https://a, acme: {directory: 'http://ca.invalid'}", "in the clear"),
        (f"{PLAIN}, tunnel: wg9", '"wg9" is not a tunnel; write one of wg0'),
        (f"{PLAIN}, on_failure: yield", "would let a failing portal move the tunnel"),
        (f"{PLAIN}, openid: {{{CLIENT}}}", "nobody could sign in"),
        (f"{PLAIN}, openid: {{{CLIENT}, admins: ['*']}}", "admins: has .* only in staff"),
        (f"{PLAIN}, openid: {{{GOOGLE}, staff: ['*']}}", "make an account .* admins_claim"),
        (f"{PLAIN}, openid: {{{GITLAB}, staff: [a, '*']}}", "the path of your group"),
        (f"{PLAIN}, openid: {{{CLIENT}, staff: [a], groups: {{'*': b}}}}", "groups: has"),
        (f"{PLAIN}, openid: {{{CLIENT}, staff: [a], admins: [a], admins_claim: b}}", "one claim"),
        (f"{PLAIN}}}\n  - {{name: q, kind: portal, {PLAIN}", "at most one"),
    ],
)
def test_mistakes(hub, keys, error):
    hub.write_text(f"{hub.read_text()}  - {{name: p, kind: portal, {keys}}}\n")
    with pytest.raises(InvalidConfiguration, match=error):
        loaded(hub)


@pytest.mark.parametrize(
    ("listen", "is_refused"),
    [("unix:/run/p.sock", False), ("127.0.0.1:1023", False), ("127.0.0.1:1024", True)],
)
def test_no_other_user_can_take_the_port_for_a_proxy(hub, listen, is_refused):
    result = run("portal", "init", "--config", str(hub), "https://a", "--listen", listen, *USER)
    assert result.exit_code == 0, result.stderr
    checked = run("config", "check", str(hub))
    assert bool(checked.exit_code) == is_refused
    assert ("visitors' cookies" in checked.stderr) == is_refused


def test_a_second_tunnel_needs_the_portal_to_name_its_own(hub):
    hub.write_text(f"{hub.read_text()}  - {{name: p, kind: portal, {PLAIN}}}\n")
    options = ("--config", str(hub), "--directory", str(hub.parent), "--endpoint", "a.example:2")
    told = run("tunnel", "init", "wg1", *options).stderr
    assert "the portal can serve only one tunnel; write one of wg0, wg1" in told


def test_init_writes_nothing_for_a_certificate_that_does_not_fit(hub, tmp_path):
    files, other = certified(tmp_path / "a"), certified(tmp_path / "b")
    before = hub.read_text(), sorted(hub.parent.iterdir())
    error = init(hub, "https://a.example", files.cert, files.key).stderr
    assert f"{files.cert} is for" in error
    assert "not for a.example" in error
    assert "--key is missing" in run("portal", "init", "https://a", "--cert", "c").stderr
    assert "key belongs to neither" in init(hub, "https://127.0.0.1", files.cert, other.key).stderr
    assert (hub.read_text(), sorted(hub.parent.iterdir())) == before


def test_a_bad_certificate_stops_neither_the_daemon_nor_its_leading(hub, tmp_path, monkeypatch):
    files = certified(tmp_path / "a")
    result = init(hub, "HTTPS://127.0.0.1:443/", files.cert, files.key)
    assert result.exit_code == 0, result.stderr
    portal = loaded(hub).services[-1]
    assert (portal.url, portal.tls_key_file.parent) == ("https://127.0.0.1", hub.parent)
    assert problems(loaded(hub).services) == []
    assert portal.start_timeout == 120, "a busy leader would kill it before it serves"

    class Later(datetime):
        days = -2

        @classmethod
        def now(cls, tz=None):
            return datetime.now(UTC) + timedelta(days=cls.days)

    monkeypatch.setattr(portal_files, "datetime", Later)
    assert "is valid only from" in problems(loaded(hub).services)[0]
    Later.days = 20_000
    assert "has expired on" in problems(loaded(hub).services)[0]
    portal.tls_cert_file.unlink()
    assert "cannot be read" in problems(loaded(hub).services)[0]
    assert why_unreadable(loaded(hub).services) == ""
