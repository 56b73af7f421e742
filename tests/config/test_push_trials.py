"""Which services a version changes, and which of its differences may be secrets."""

import json
from base64 import b64encode

import pytest

from nefia.config import load
from nefia.config.push.bundle import Bundle, pack
from nefia.config.push.changes import private_differences
from nefia.config.push.outline import Code, Outline
from nefia.config.push.plan import PushPlan
from nefia.config.push.secrets import replaced_secrets
from tests.config.pushed_files import open_directory as open_directory


class Shop:
    """`web` lists the code that `jobs` runs too, and `dns` has a script of its own."""

    def __init__(self, directory):
        self.directory = directory
        command = {"kind": "command", "run": ["true"], "accept_local_data": []}
        app = str(directory / "app")
        self.services = {
            "web": command | {"files": [app], "env_file": f"{app}/.env", "env": {"A": "1"}},
            "jobs": command | {"directory": app},
            "dns": command | {"run": ["sh", str(directory / "dns.sh")]},
        }
        for name in ("app/code", "app/.env", "dns.sh"):
            self.write(name, "A=1")
        self.write("app/key", "A=1", mode=0o600)

    def write(self, name, text, mode=0o644):
        path = self.directory / name
        path.parent.mkdir(mode=0o755, exist_ok=True)
        path.write_text(text)
        path.chmod(mode)

    def plan(self):
        services = [{"name": name, **keys} for name, keys in self.services.items()]
        self.write("nefia.yaml", json.dumps({"services": services}), mode=0o600)
        state_dir = str(self.directory / "state")
        path = self.directory / "nefia.yaml"
        self.config = load(path, state_dir=state_dir, environ={}, is_root=False)
        return PushPlan.of(self.config, Bundle.decode(pack(self.config, b"")))


def new_service(shop):
    shop.services["new"] = shop.services["jobs"] | {"env": {"A": "1"}}


@pytest.mark.landing(first=2)
@pytest.mark.parametrize(
    ("edit", "changed", "private"),
    [
        (lambda shop: None, "", None),
        (lambda shop: shop.write("app/code", "A=2"), "web jobs", None),
        (lambda shop: (shop.directory / "app/code").unlink(), "web jobs", None),
        (lambda shop: shop.write("dns.sh", "A=2"), "dns", None),
        (lambda shop: shop.services["dns"].update(stop_timeout="3s"), "dns", None),
        (lambda shop: shop.services.pop("jobs"), "jobs", None),
        (new_service, "new", None),
        (lambda shop: shop.write("dns.sh", "A=2", mode=0o600), "dns", "dns.sh"),
        (lambda shop: shop.write("app/.env", "A=2"), "web jobs", None),
        (lambda shop: shop.write("app/key", "A=2"), "web jobs", "app/key"),
        (lambda shop: (shop.directory / "app/key").unlink(), "web jobs", "app/key"),
        (lambda shop: shop.write("app/other", "", mode=0o640), "web jobs", None),
        (lambda shop: shop.services["web"].update(env={"A": "2"}), "web", None),
        (lambda shop: shop.services["dns"].update(env={"A": "2"}), "dns", None),
    ],
)
def test_an_edit(open_directory, edit, changed, private):
    shop = Shop(open_directory)
    old = shop.plan()
    edit(shop)
    new = shop.plan()
    assert Outline.of(old).changed_by(shop.config, new) == {*changed.split()}
    found = [each.removeprefix(f"{open_directory}/") for each in private_differences(old, new)]
    assert found == ([private] if private else [])


def before_and_after(directory, edit, prepare=lambda shop: None):
    shop = Shop(directory)
    prepare(shop)
    old = shop.plan()
    edit(shop)
    new = shop.plan()
    return shop.config, old, new


def move_to_file(shop):
    del shop.services["web"]["env"]


def drop_all_variables(shop):
    move_to_file(shop)
    shop.write("app/.env", "")


def rename_env_file(shop, text):
    shop.write("app/other.env", text)
    shop.services["web"]["env_file"] = str(shop.directory / "app/other.env")


@pytest.mark.landing(first=5)
@pytest.mark.parametrize(
    ("edit", "fate"),
    [
        (lambda shop: shop.services["web"].update(env={"A": "2"}), "carried"),
        (lambda shop: shop.services["web"].update(env={"A": "1", "B": "2"}), "goes back"),
        (drop_all_variables, "removed"),
        (lambda shop: shop.write("app/.env", "A=2") or move_to_file(shop), "carried"),
        (lambda shop: rename_env_file(shop, "A=2") or move_to_file(shop), "stays"),
        (lambda shop: shop.write("app/.env", "# A comment\nA=1\nB=2"), "goes back"),
        (lambda shop: shop.write("app/key", "A=2"), "goes back"),
        (lambda shop: rename_env_file(shop, "A=1"), "goes back"),
        (move_to_file, "goes back"),
        (lambda shop: shop.services.pop("web"), "removed"),
        (new_service, "goes back"),
    ],
)
def test_what_becomes_of_the_variables_on_the_way_back(open_directory, edit, fate):
    found = replaced_secrets(*before_and_after(open_directory, edit))
    assert [*found.variables] == ["web"] * (fate == "carried")
    assert found.removed_from == ["web"] * (fate == "removed")
    assert bool(found.changed_in) == (fate == "stays")


def key(letter):
    return b64encode(letter.encode() * 32).decode()


TUNNEL = f"""
[Interface]
PrivateKey = {key("h")}
Address = 10.8.0.1/24
ListenPort = 51820
[Peer]
PublicKey = {key("p")}
PresharedKey = {key("s")}
AllowedIPs = 10.8.0.2/32
"""


def with_tunnel_and_reactor(shop):
    shop.write("wg0.conf", TUNNEL, mode=0o600)
    shop.write("tokens", "a" * 32, mode=0o600)
    shop.services["vpn"] = {"kind": "wireguard", "config": "wg0.conf"}
    alert = {"action": "alert", "webhook": "https://chat.example.com/one"}
    rule = {"name": "tell", "do": [alert]}
    shop.services["reactor"] = {
        "kind": "reactor",
        "listen": "127.0.0.1:9500",
        "token_file": "tokens",
        "rules": [rule],
    }


def replacing(name, old, new):
    def edit(shop):
        shop.write(name, (shop.directory / name).read_text().replace(old, new), mode=0o600)

    return edit


def new_webhook(shop):
    shop.services["reactor"]["rules"][0]["do"][0]["webhook"] = "https://chat.example.com/two"


@pytest.mark.landing(first=2)
@pytest.mark.parametrize(
    ("edit", "place"),
    [
        (replacing("wg0.conf", key("s"), key("t")), "wg0.conf"),
        (replacing("wg0.conf", "10.8.0.2", "10.8.0.3"), None),
        (replacing("wg0.conf", key("h"), key("i")), "wg0.conf"),
        (replacing("wg0.conf", key("p"), key("q")), "wg0.conf"),
        (replacing("wg0.conf", "PresharedKey", "# PresharedKey"), "wg0.conf"),
        (replacing("tokens", "a" * 32, "b" * 32), "tokens"),
        (replacing("tokens", "a" * 32, "a" * 32 + "\n" + "b" * 32), None),
        (new_webhook, "rules[0].do[0].webhook of reactor"),
    ],
)
def test_the_secrets_that_cannot_be_carried_over(open_directory, edit, place):
    found = replaced_secrets(*before_and_after(open_directory, edit, with_tunnel_and_reactor))
    places = [each.removeprefix(f"{open_directory}/") for each in found.changed_in]
    assert places == ([place] if place else [])


@pytest.mark.landing(first=2)
@pytest.mark.parametrize(
    ("edit", "is_same"),
    [
        (lambda shop: shop.write("app/.env", "A=2"), True),
        (lambda shop: shop.write("app/code", "A=2"), False),
        (lambda shop: shop.write("app/more", ""), False),
        (lambda shop: (shop.directory / "app/code").unlink(), False),
        (lambda shop: shop.services["web"].update(env={"A": "2"}, stop_timeout="3s"), True),
        (lambda shop: shop.services["web"].update(migrate=["false"]), False),
        (lambda shop: shop.write("dns.sh", "A=2"), True),
    ],
)
def test_variables_and_settings_are_no_part_of_the_code_that_migrates(
    open_directory, edit, is_same
):
    config, old, new = before_and_after(open_directory, edit)
    assert Code.of(config, new, "web").is_in(old) == is_same
