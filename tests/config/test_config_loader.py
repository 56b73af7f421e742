"""Where nefia.yaml and the state directory are looked for, and in which order."""

import os
import tempfile
from pathlib import Path

import pytest

from nefia import config
from nefia.base import places
from nefia.base.errors import EXIT_USAGE, InvalidConfiguration, Permission
from nefia.client.state_dir import state_dir_for_client
from nefia.config.loader import read_state_dir

HOME = Path("/home/user")
NOBODY = 65534


@pytest.fixture
def system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory in place of /etc/nefia (`etc.yaml`) and /var/lib/nefia (`var`)."""
    monkeypatch.setattr(places, "SYSTEM_CONFIG", tmp_path / "etc.yaml")
    monkeypatch.setattr(places, "SYSTEM_STATE_DIR", tmp_path / "var")
    return tmp_path


def written(path: Path, text: str = "") -> str:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
    return str(path)


def test_the_file_is_looked_for_in_the_documented_order(system: Path) -> None:
    environ = {
        "NEFIA_CONFIG": written(system / "environment.yaml"),
        "XDG_CONFIG_HOME": str(system / "xdg"),
        "HOME": str(system / "home"),
    }
    option = written(system / "option.yaml")
    users = Path(written(system / "xdg/nefia/nefia.yaml"))
    homes = Path(written(system / "home/.config/nefia/nefia.yaml"))
    systems = Path(written(system / "etc.yaml"))

    assert config.find_config(option, environ) == Path(option)
    assert config.find_config(None, environ) == Path(environ["NEFIA_CONFIG"])
    environ["NEFIA_CONFIG"] = ""
    assert config.find_config(None, environ) == users
    del environ["XDG_CONFIG_HOME"]
    assert config.find_config(None, environ) == homes
    homes.unlink()
    assert config.find_config(None, environ) == systems
    systems.unlink()
    assert config.find_config(None, environ) is None


@pytest.mark.parametrize(
    ("option", "environ", "origin"),
    [("/no/such.yaml", {}, "--config"), (None, {"NEFIA_CONFIG": "/no/such.yaml"}, "NEFIA_CONFIG")],
)
def test_a_named_file_has_to_exist(
    option: str | None, environ: dict[str, str], origin: str
) -> None:
    with pytest.raises(InvalidConfiguration) as caught:
        config.find_config(option, environ)
    assert "/no/such.yaml" in str(caught.value)
    assert origin in str(caught.value)


def test_a_daemon_without_a_file_is_told_all_four_places(system: Path) -> None:
    with pytest.raises(InvalidConfiguration) as caught:
        config.require_config(None, {"HOME": str(HOME)})
    for place in ("--config", "$NEFIA_CONFIG", HOME / ".config/nefia/nefia.yaml", "etc.yaml"):
        assert str(place) in str(caught.value)
    assert caught.value.exit_code == EXIT_USAGE
    path = Path(written(system / "etc.yaml"))
    assert config.require_config(None, {"HOME": str(HOME)}) == path


def test_a_relative_xdg_directory_is_ignored(system: Path) -> None:
    environ = {"HOME": str(HOME), "XDG_STATE_HOME": "state"}
    found = config.resolve_state_dir(None, None, environ, is_root=False)
    assert found == HOME / ".local/state/nefia"


def test_the_state_directory_is_the_first_that_is_named() -> None:
    environ = {"NEFIA_STATE_DIR": "/environment", "XDG_STATE_HOME": "/xdg", "HOME": str(HOME)}
    configured = Path("/configured")

    def resolve(option: str | None, configured: Path | None, *, is_root: bool) -> Path:
        return config.resolve_state_dir(option, configured, environ, is_root=is_root)

    assert resolve("/option", configured, is_root=True) == Path("/option")
    assert resolve("here", configured, is_root=True) == Path.cwd() / "here"
    assert resolve(None, configured, is_root=True) == Path("/environment")
    del environ["NEFIA_STATE_DIR"]
    assert resolve(None, configured, is_root=True) == configured
    assert resolve(None, None, is_root=True) == Path("/var/lib/nefia")
    assert resolve(None, None, is_root=False) == Path("/xdg/nefia")
    del environ["XDG_STATE_HOME"]
    assert resolve(None, None, is_root=False) == HOME / ".local/state/nefia"


def client(
    system: Path, *, state_dir: str | None = None, file: str | None = None, **environ: str
) -> Path:
    """Resolve as a client that is not root, with a home directory below `system`."""
    return state_dir_for_client(
        state_dir=state_dir,
        config=file,
        environ={"HOME": str(system / "home")} | environ,
        is_root=False,
    )


def test_a_client_without_a_state_directory_of_its_own_asks_the_systems_daemon(
    system: Path,
) -> None:
    own = system / "home/.local/state/nefia"
    assert client(system) == own
    (system / "var").mkdir(mode=0o700)
    assert client(system) == system / "var"
    own.mkdir(parents=True)
    assert client(system) == own


def test_a_client_believes_the_state_directory_that_is_named(system: Path) -> None:
    (system / "var").mkdir()
    own = str(system / "home/.local/state/nefia")
    written(system / "etc.yaml", "state_dir: /configured")
    assert client(system) == Path("/configured")
    assert client(system, NEFIA_STATE_DIR="/environment") == Path("/environment")
    assert client(system, state_dir="/option", NEFIA_STATE_DIR="/environment") == Path("/option")
    assert client(system, state_dir=own) == Path(own)


def test_a_mistake_elsewhere_in_the_file_does_not_concern_a_client(system: Path) -> None:
    file = written(system / "file.yaml", "state_dir: /configured\nno_such_key: 1\n")
    assert client(system, file=file) == Path("/configured")


def test_a_mistake_about_the_state_directory_concerns_a_client(system: Path) -> None:
    file = written(system / "file.yaml", "state_dir: 5\n")
    with pytest.raises(InvalidConfiguration, match="5 is not text"):
        client(system, file=file)


@pytest.mark.parametrize("text", ["services: [\n", "  # state_dir: /configured\nservices: [\n"])
def test_a_client_does_not_parse_a_file_without_the_key(system: Path, text: str) -> None:
    (system / "var").mkdir()
    written(system / "etc.yaml", text)
    assert client(system) == system / "var"


@pytest.mark.parametrize(
    "content",
    [
        b'{"priority": 1, "state_dir": "/configured"}',
        b"# a comment\rstate_dir: /configured",
        b'"state\\x5fdir": /configured',
        b'? "state_\\\n  dir"\n: /configured',
        "state_dir: /configured".encode("utf-16"),
    ],
)
def test_a_client_finds_the_key_however_it_is_written(system: Path, content: bytes) -> None:
    (system / "etc.yaml").write_bytes(content)
    assert client(system) == Path("/configured")


@pytest.mark.parametrize("before", ["", "# state_dir: /old\n", "priority: 1\r\n", "http:\n  "])
@pytest.mark.parametrize("value", ["/a", "'/a'", '"/a/"', "/a # b", "/a#b", "/a b", "a", '""'])
@pytest.mark.parametrize("after", ["", "\n", "\npriority: 2", "\n\n  b", "\nstate_dir: /c"])
def test_a_client_agrees_with_the_parser(system: Path, before: str, value: str, after: str) -> None:
    file = written(system / "file.yaml", f"{before}state_dir: {value}{after}")
    try:
        expected = read_state_dir(Path(file)) or client(system)
    except InvalidConfiguration:
        with pytest.raises(InvalidConfiguration):
            client(system, file=file)
    else:
        assert client(system, file=file) == expected


def test_a_client_finds_the_key_in_a_pipe(system: Path) -> None:
    """This is what a shell makes of `--config <(...)`."""
    reader, writer = os.pipe()
    os.write(writer, b'{"state_dir": "/configured"}')
    os.close(writer)
    try:
        assert client(system, file=f"/dev/fd/{reader}") == Path("/configured")
    finally:
        os.close(reader)


def test_a_client_is_told_how_to_do_without_a_file_that_is_no_yaml(system: Path) -> None:
    (system / "var").mkdir()
    written(system / "etc.yaml", "state_dir: configured\nservices: [\n")
    with pytest.raises(InvalidConfiguration, match="is not valid YAML") as refused:
        client(system)
    assert f"--state-dir {system / 'var'}," in refused.value.hint
    assert client(system, state_dir=str(system / "var")) == system / "var"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_an_unreadable_file_concerns_a_client_only_if_it_was_named(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        directory = Path(name)
        directory.chmod(0o755)
        file = written(directory / "etc.yaml", "state_dir: /configured")
        os.chmod(file, 0o600)
        monkeypatch.setattr(places, "SYSTEM_CONFIG", Path(file))
        monkeypatch.setattr(places, "SYSTEM_STATE_DIR", directory)
        os.seteuid(NOBODY)
        try:
            assert client(directory) == directory
            with pytest.raises(Permission):
                client(directory, file=file)
        finally:
            os.seteuid(0)
