"""The keys that limit what others can reach or read: `http.hosts`, an `exec`'s `user`, `env`."""

import json
from pathlib import Path
from typing import Any

import pytest

from nefia import config
from nefia.base.errors import InvalidConfiguration


def loaded(directory: Path, *, is_root: bool = True, **keys: Any) -> config.Config:
    (directory / "nefia.yaml").write_text(json.dumps(keys))
    return config.load(directory / "nefia.yaml", state_dir="/state", environ={}, is_root=is_root)


def test_host_names_are_compared_in_one_spelling(tmp_path: Path) -> None:
    http = loaded(tmp_path, http={"hosts": ["Hub.Example.org.", "localhost"]}).http
    assert http.hosts == ("hub.example.org", "localhost")


@pytest.mark.parametrize("name", ["hub:9780", "http://hub", "*.example.org", ""])
def test_a_host_name_that_could_never_match(tmp_path: Path, name: str) -> None:
    with pytest.raises(InvalidConfiguration, match=r"http\.hosts.*is not a host name"):
        loaded(tmp_path, http={"hosts": [name]})


def reactor(**account: str) -> list[dict[str, Any]]:
    action = {"action": "exec", "run": ["true"], **account}
    return [{"name": "r", "kind": "reactor", "rules": [{"name": "all", "do": [action]}]}]


@pytest.mark.parametrize("key", ["user", "group"])
def test_the_account_of_an_exec_must_exist(tmp_path: Path, key: str) -> None:
    assert loaded(tmp_path, services=reactor(**{key: "daemon"})).services
    with pytest.raises(InvalidConfiguration, match=rf"do\[0\]\.{key}.* is not a {key} of this"):
        loaded(tmp_path, services=reactor(**{key: "nefia-no-such"}))


def test_only_roots_daemon_can_change_the_user(tmp_path: Path) -> None:
    with pytest.raises(InvalidConfiguration, match="needs a daemon that runs as root"):
        loaded(tmp_path, is_root=False, services=reactor(user="daemon"))


@pytest.mark.parametrize(
    ("env", "said"),
    [
        ("{TOKEN: 735291846}", "env.TOKEN: the value is not text; write it in quotes"),
        ("{TOKEN: !735291846 }", "env.TOKEN: the value is not text"),
        ('{TOKEN: "735291846\\0"}', "env.TOKEN: the value has the invisible character U+0000"),
        ("{TOKEN: 735291846x\u200b}", "env.TOKEN: the value has the invisible character U+200B"),
        ("{TOKEN: \u201c735291846\u201d}", "env.TOKEN: the value is in typographic quotes"),
        ("{TOKEN=735291846}", "env.TOKEN: has its value in its name; write `name: value`"),
        ("{TOKEN:735291846}", "env.TOKEN: has its value in its name"),
        ("{TOKEN=735291846: x}", "env.TOKEN: has its value in its name"),
        ("{TOKEN: abc,x735291846}", "env: has a name without a value; quote a value that has a"),
        ("TOKEN=735291846", "env: is a single value; write `name: value` lines"),
        ("[TOKEN=735291846]", "env: is a list"),
        ("{TOKEN: *735291846}", "is not valid YAML"),
        ("{TOKEN: !x!735291846 }", "is not valid YAML"),
    ],
)
def test_no_error_quotes_a_value_of_env(tmp_path: Path, env: str, said: str) -> None:
    path = tmp_path / "nefia.yaml"
    path.write_text(f"services:\n- name: a\n  kind: hook\n  on_promote: [ls]\n  env: {env}\n")
    with pytest.raises(InvalidConfiguration) as caught:
        config.load(path, state_dir="/state", environ={}, is_root=True)
    assert said in str(caught.value)
    assert "735291846" not in str(caught.value)
