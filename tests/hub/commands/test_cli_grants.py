"""The commands for invitations and sign-ins."""

import json

import pytest

from nefia.base.errors import EXIT_USAGE
from tests.cli.fake_daemon import FakeDaemon, run
from tests.hub.commands.answers import sent

URL, AT = "https://vpn.example.com/invite/0123", "2027-01-01T00:00:00.000Z"
INVITATION = {"name": "anna", "owner": None, "group": "guests", "client": {}, "lifetime_ms": None}
INVITATION |= {"expires_at": AT, "invited_by": "root on n1"}
SIGN_IN = {"id": "0123456789ab", "kind": "unused_link", "name": "ada", "person": None}
SIGN_IN |= {"is_admin": True, "created_at": AT, "expires_at": AT}


def test_invite_prints_only_the_link_to_stdout(tmp_path):
    invited = {"url": URL, "invitation": INVITATION, "replaced": True, "portal_runs": True}
    with FakeDaemon(tmp_path, tunnel_invite=invited) as fake:
        options = "--valid", "2d", "--expires", "never", "--owner", "A", "--mtu", "1300"
        result = run("tunnel", "invite", "anna", *options)
        assert sent(fake) == {
            "valid": "2d",
            "owner": "A",
            "unset": ["expires"],
            "client": {"mtu": 1300},
        }
        assert (
            json.loads(run("tunnel", "invite", "anna", *options, "-o", "json").stdout)["url"] == URL
        )
    assert result.stdout == URL + "\n"
    assert "no longer works" in result.stderr
    assert "not running" not in result.stderr


@pytest.mark.parametrize("command", [("tunnel", "invite", "--owner=A"), ("portal", "login")])
def test_a_link_to_a_portal_that_is_down_says_so(tmp_path, command):
    made = {"url": URL, "invitation": INVITATION, "sign_in": SIGN_IN, "replaced": False}
    made["portal_runs"] = False
    with FakeDaemon(tmp_path, tunnel_invite=made, sign_in_link=made):
        result = run(*command, "anna")
    assert result.stdout == URL + "\n"
    assert "The portal is not running" in result.stderr


def test_login_names_the_user_of_sudo(tmp_path, monkeypatch):
    monkeypatch.setenv("SUDO_USER", "ada")
    made = {"url": URL, "sign_in": SIGN_IN, "portal_runs": True}
    with FakeDaemon(tmp_path, sign_in_link=made) as fake:
        assert run("portal", "login").stdout == URL + "\n"
    assert fake.requests[0].raw["name"] == "ada"


def test_passkeys(tmp_path):
    made = {"url": URL, "sign_in": SIGN_IN, "portal_runs": True}
    passkey = {"id": "1f", "name": "ada", "person": "p", "host": "vpn"}
    listed = {"passkeys": [passkey | {"created_at": AT, "used_at": AT}]}
    with FakeDaemon(
        tmp_path, sign_in_link=made, passkey_list=listed, passkey_revoke={"revoked": 1}
    ) as fake:
        assert "until it is revoked" in run("portal", "login", "ada", "--passkey").stderr
        assert fake.requests[0].raw["passkey"] is True
        assert run("portal", "passkeys").stdout.splitlines()[1].split()[:3] == ["1f", "ada", "vpn"]
        assert (
            json.loads(run("portal", "revoke-passkey", "1f", "-o", "json").stdout)["revoked"] == 1
        )


def test_revoking_an_unknown_passkey_fails(tmp_path):
    with FakeDaemon(tmp_path, passkey_revoke={"revoked": 0}):
        assert "error: not_found: no passkey" in run("portal", "revoke-passkey", "bob").stderr


def test_the_lists(tmp_path):
    invitations = {"invitations": [INVITATION], "cursor": None}
    sign_ins = {"sign_ins": [SIGN_IN], "cursor": None}
    with FakeDaemon(tmp_path, tunnel_invitations=invitations, sign_in_list=sign_ins):
        assert "anna - guests" in " ".join(run("tunnel", "invitations").stdout.split())
        assert "ada - administrator" in " ".join(run("portal", "sign-ins").stdout.split())


@pytest.mark.parametrize("command", [("tunnel", "uninvite"), ("portal", "sign-out")])
def test_revoking_nothing_fails(tmp_path, command):
    with FakeDaemon(tmp_path, tunnel_uninvite={"revoked": 0}, sign_in_revoke={"revoked": 0}):
        assert "not_found" in run(*command, "anna").stderr


def test_everybody_is_signed_out_only_on_request(tmp_path):
    with FakeDaemon(tmp_path, sign_in_revoke={"revoked": 0}) as fake:
        assert run("portal", "sign-out", "").exit_code == EXIT_USAGE
        assert run("portal", "sign-out", "--all").exit_code == 0
    assert sent(fake) == {"who": "*"}


def test_invite_warns_of_a_device_that_gets_more(tmp_path):
    invited = {"url": URL, "invitation": INVITATION | {"person": "k3xq7m2a"}, "replaced": False}
    invited |= {"portal_runs": True, "excesses": ["anna may reach more."]}
    with FakeDaemon(tmp_path, tunnel_invite=invited):
        result = run("tunnel", "invite", "anna", "--owner=A")
    assert "warning: anna may reach more." in result.stderr
    assert "nefia person set k3xq7m2a" in result.stderr


def test_reissue_says_what_becomes_of_the_old_key(tmp_path):
    invited = {"url": URL, "invitation": INVITATION, "replaced": False, "portal_runs": True}
    with FakeDaemon(tmp_path, tunnel_reissue=invited) as fake:
        assert "works until then" in run("tunnel", "reissue", "anna").stderr
        lost = run("tunnel", "reissue", "anna", "--lost")
        for wrong in ((), ("anna", "--outdated"), ("--outdated", "--lost")):
            assert run("tunnel", "reissue", *wrong).exit_code == EXIT_USAGE
    assert [each.params.lost for each in fake.requests] == [False, True]
    assert (lost.stdout, "is revoked" in lost.stderr) == (URL + "\n", True)


def test_reissue_skips_the_outdated_devices_that_need_no_link(tmp_path):
    def peer(name, state="active"):
        known = {"name": name, "public_key": name, "allowed_ips": [], "state": state}
        return known | {"source": "cluster", "has_preshared_key": False, "expires_at": None}

    hub = {"service": "wg0", "public_key": None, "endpoint": None, "networks": []}
    peers = [peer("anna"), peer("linked"), peer("off", "disabled")]
    answers = {
        "tunnel_list": {"peers": peers, "cursor": None, "hub": hub},
        "tunnel_invitations": {
            "invitations": [INVITATION | {"replaces": "linked"}],
            "cursor": None,
        },
        "tunnel_reissue": {"url": URL, "invitation": INVITATION, "replaced": False},
    }
    answers["tunnel_reissue"]["portal_runs"] = True
    with FakeDaemon(tmp_path, **answers):
        result = run("tunnel", "reissue", "--outdated")
        [made] = json.loads(run("tunnel", "reissue", "--outdated", "-o", "json").stdout)["invited"]
    assert (result.stdout, made["url"]) == (f"anna {URL} -\n", URL)
    assert "1 of 3 devices" in result.stderr
