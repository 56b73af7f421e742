"""Which services a version changes, and which of its differences may be secrets."""

import json

import pytest

from nefia.config import load
from nefia.config.push.bundle import Bundle, pack
from nefia.config.push.changes import hidden_differences
from nefia.config.push.outline import Outline
from nefia.config.push.plan import PushPlan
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
    ("edit", "changed", "hidden"),
    [
        (lambda shop: None, "", None),
        (lambda shop: shop.write("app/code", "A=2"), "web jobs", None),
        (lambda shop: (shop.directory / "app/code").unlink(), "web jobs", None),
        (lambda shop: shop.write("dns.sh", "A=2"), "dns", None),
        (lambda shop: shop.services["dns"].update(stop_timeout="3s"), "dns", None),
        (lambda shop: shop.services.pop("jobs"), "jobs", None),
        (new_service, "new", None),
        (lambda shop: shop.write("dns.sh", "A=2", mode=0o600), "dns", "dns.sh"),
        (lambda shop: shop.write("app/.env", "A=2"), "web jobs", "app/.env"),
        (lambda shop: shop.write("app/key", "A=2"), "web jobs", "app/key"),
        (lambda shop: (shop.directory / "app/key").unlink(), "web jobs", "app/key"),
        (lambda shop: shop.write("app/other", "", mode=0o640), "web jobs", "app/other"),
        (lambda shop: shop.services["web"].update(env={"A": "2"}), "web", "env of web"),
        (lambda shop: shop.services["dns"].update(env={"A": "2"}), "dns", "env of dns"),
    ],
)
def test_an_edit(open_directory, edit, changed, hidden):
    shop = Shop(open_directory)
    old = shop.plan()
    edit(shop)
    new = shop.plan()
    assert Outline.of(old).changed_by(shop.config, new) == {*changed.split()}
    found = [each.removeprefix(f"{open_directory}/") for each in hidden_differences(old, new)]
    assert found == ([hidden] if hidden else [])
