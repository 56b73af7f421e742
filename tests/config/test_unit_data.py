"""Every unit says where its data is. tests/trials/units/test_packaged_data.py has real units."""

import pwd
from collections import defaultdict
from pathlib import Path

import pytest

from nefia.base.errors import InvalidConfiguration
from nefia.config import units
from nefia.config.files.data import DataRules
from nefia.config.packages import Package
from nefia.config.schema.systemd import SystemdConfig
from nefia.config.validation import unit_data
from tests.config.old_node import node as node

SHOP = {"name": "shop", "kind": "systemd", "unit": "shop.service"}


@pytest.fixture(autouse=True)
def shown(monkeypatch):
    """What systemd says of any unit."""
    properties = defaultdict(str)
    monkeypatch.setattr(units, "show", lambda *_: [properties])
    monkeypatch.setattr("nefia.config.validation.services.is_container", lambda: False)
    return properties


def refusal(node, service):
    with pytest.raises(InvalidConfiguration) as refused:
        node.load(service)
    [place] = refused.value.details["places"]
    return place["key"], place["message"]


def test_a_unit_that_shows_no_sign_of_data_needs_a_key(node):
    key, said = refusal(node, SHOP)
    assert key == "services[0].data"
    assert "shared_data" in said
    assert "accept_local_data" in said
    assert "[]" not in said, "people would paste it"


def test_the_refusal_lists_the_directories_before_the_empty_key(node, shown):
    shown["StateDirectory"] = "shop mail/out"
    _, said = refusal(node, SHOP)
    assert said.index("/var/lib/mail/out, /var/lib/shop") < said.index("accept_local_data")


@pytest.mark.parametrize("key", ["data", "shared_data", "accept_local_data"])
@pytest.mark.parametrize("paths", [[], ["/var/lib/shop"]])
def test_any_of_the_keys_settles_it(node, key, paths):
    assert node.load(SHOP | {key: paths}).services[0].declared.places == tuple(paths)


@pytest.mark.parametrize("key", ["data", "shared_data", "accept_local_data"])
def test_a_wrong_value_is_one_mistake(node, key):
    assert refusal(node, SHOP | {key: ["shop"]})[0].startswith(f"services[0].{key}")


@pytest.mark.parametrize(
    ("unit", "properties", "likely"),
    [
        (
            "postgresql@15-main.service",
            {"RequiresMountsFor": "/etc/postgresql/15/main /var/lib/postgresql/15/main"},
            ["/var/lib/postgresql"],
        ),
        (
            "cache.service",
            {"ReadWritePaths": "-/var/lib/redis -/var/log/redis -/etc/redis -/srv/absent"},
            ["/var/lib/redis"],
        ),
        ("redis-server.service", {}, ["/var/lib/redis"]),
        ("named.service", {}, ["/var/lib/bind"]),
        ("mariadb.service", {"User": "mysql"}, ["/var/lib/mysql"]),
        ("web.service", {"User": "caddy"}, ["/srv/caddy"]),
        ("kea.service", {"StateDirectory": "kea"}, ["/var/lib/kea"]),
        ("proxy.service", {"WorkingDirectory": "/var/lib", "RequiresMountsFor": "/var/tmp"}, []),
    ],
)
def test_the_directories_that_look_like_data(shown, monkeypatch, unit, properties, likely):
    def getpwnam(name):
        return pwd.struct_passwd((name, "", 1, 1, "", {"caddy": "/srv/caddy"}[name], ""))

    present = ["/var/lib/postgresql/15/main", "/var/lib/redis", "/var/lib/mysql", "/srv/caddy"]
    present += ["/etc/postgresql/15/main", "/etc/redis", "/var/log/redis", "/var/tmp"]
    present += ["/var/lib/bind"]
    packages = {"named.service": Package(frozenset({"bind9"}), ("/etc/bind", "/etc/default/named"))}
    monkeypatch.setattr(unit_data, "package_of", lambda unit: packages.get(unit, Package()))
    monkeypatch.setattr(pwd, "getpwnam", getpwnam)
    monkeypatch.setattr(
        "os.path.isdir", lambda path: any(Path(it).is_relative_to(path) for it in present)
    )
    shown.update(properties)
    assert unit_data.likely_directories(unit) == likely


def test_what_a_units_user_owns_is_not_data_for_that_reason(shown):
    """Debian gives /etc/kea to the user of Kea's unit."""
    shown["User"] = "nobody"
    service = SystemdConfig(name="dhcp", unit="kea.service", files=("/etc/kea",))
    assert DataRules.of([service]).users == {}
