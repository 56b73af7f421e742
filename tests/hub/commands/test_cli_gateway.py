"""`nefia tunnel gateway`: the files that it edits, and when it leaves them as they were."""

from pathlib import Path

import pytest

from nefia.base.errors import Conflict, OutcomeUnknown
from nefia.cli.config import push
from nefia.config import load
from tests import ROOT
from tests.cli.fake_daemon import FakeDaemon, run
from tests.manual.pages import STEP_BY_STEP, blocks

pytestmark = pytest.mark.slow

FORMER_HOOKS = (ROOT / "fixtures/config/nat-hooks-0.2.0.txt").read_bytes()
OWN_LINES = b"# Caf\xe9\nPostUp = logger up\n"
[CLUSTER] = [block.text for block in blocks(STEP_BY_STEP) if block.text.startswith("cluster:")]


class Files:
    """A hub as version 0.2 made it with --nat, and with lines of the operator's."""

    def __init__(self, directory: Path) -> None:
        self.config, self.tunnel = directory / "nefia.yaml", directory / "wg0.conf"
        self.config.write_text(f"# Ours.\n{CLUSTER}")
        self.init = ("init", "--directory", str(directory), "--endpoint", "hub:7")
        assert self.run(*self.init).exit_code == 0
        self.plain = self.tunnel.read_bytes()
        self.tunnel.write_bytes(self.plain + FORMER_HOOKS + OWN_LINES)

    def run(self, *words: str):
        return run("tunnel", *words, "--config", str(self.config))

    def read(self) -> tuple[bytes, bytes]:
        return self.config.read_bytes(), self.tunnel.read_bytes()

    def is_gateway(self) -> bool:
        return load(self.config, state_dir="/s", environ={}, is_root=False).services[0].gateway


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Files:
    for tool in ("wg", "ip", "bash"):
        (tmp_path / tool).touch(mode=0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    return Files(tmp_path)


def test_it_replaces_the_former_hooks_and_nothing_else(files: Files) -> None:
    config = files.config.read_bytes()
    assert "run nefia tunnel gateway wg0" in files.run(*files.init, "--nat").stderr.lower()
    for _ in range(2):
        result = files.run("gateway")
        assert result.exit_code == 0, result.stderr
        assert files.is_gateway()
        assert files.tunnel.read_bytes() == files.plain + OWN_LINES
    assert files.tunnel.stat().st_mode & 0o777 == 0o600
    assert files.run("gateway", "wg0", "--off").exit_code == 0
    assert files.config.read_bytes() == config
    assert "there are: wg0" in files.run("gateway", "wg1").stderr


def test_an_edited_hook_is_left_to_the_operator(files: Files) -> None:
    narrowed = FORMER_HOOKS.replace(b" masquerade;", b" ip daddr 10.0.0.0/8 masquerade;")
    files.tunnel.write_bytes(files.plain + narrowed)
    before = files.read()
    assert "edited hook of tunnel init --nat (line 8)" in files.run("gateway").stderr
    assert files.read() == before


@pytest.mark.release
@pytest.mark.parametrize(("error", "stays"), [(Conflict("no"), False), (OutcomeUnknown("?"), True)])
def test_a_refused_push_undoes_the_edits(files, tmp_path, monkeypatch, error, stays) -> None:
    def fail(**_: object) -> None:
        assert files.is_gateway()
        raise error

    made = run("cluster", "init", "--tls", "--config", str(files.config))
    assert made.exit_code == 0, made.stderr
    monkeypatch.setattr(push, "callback", fail)
    before = files.read()
    with FakeDaemon(tmp_path, status={"feature_level": 4}):
        assert files.run("gateway", "--yes").exit_code == error.exit_code
    assert (files.read() != before) == stays


@pytest.fixture
def plain(files: Files) -> Files:
    """A hub behind a virtual IP that is no gateway."""
    files.config.write_text(CLUSTER)
    files.tunnel.unlink()
    assert files.run(*files.init, "--virtual-ip", "192.0.2.10/24").exit_code == 0
    return files


def nat_of(files: Files) -> tuple[bool, str | None]:
    tunnel = load(files.config, state_dir="/s", environ={}, is_root=False).services[-1]
    return tunnel.nat, tunnel.nat_source


@pytest.mark.release
def test_a_new_gateway_sends_from_the_virtual_ip_and_an_old_one_as_before(plain: Files) -> None:
    before = plain.config.read_bytes()
    for options, expected in [
        ((), (True, "192.0.2.10")),
        (("--nat-source", ""), (True, None)),
        ((), (True, None)),
        (("--nat",), (True, None)),
        (("--nat-source", "192.0.2.10"), (True, "192.0.2.10")),
        (("--no-nat",), (False, None)),
        ((), (False, None)),
        (("--nat",), (True, "192.0.2.10")),
    ]:
        result = plain.run("gateway", *options)
        assert result.exit_code == 0, result.stderr
        assert nat_of(plain) == expected, options
        assert ("/24 via 192.0.2.10" in result.stderr) == (not expected[0])
        assert ("router is on another link" in result.stderr) == (not expected[0])
        assert ("connections end at every failover" in result.stderr) == (expected == (True, None))
    assert plain.run("gateway", "--off").exit_code == 0
    assert plain.config.read_bytes() == before


def test_turning_nat_off_names_the_virtual_ip_of_a_second_link(plain: Files) -> None:
    second = "services:\n  - {name: office, kind: address, address: 198.51.100.10/24}\n"
    plain.config.write_text(plain.config.read_text().replace("services:\n", second))
    both = "192.0.2.10,198.51.100.10"
    assert plain.run("gateway", "--nat-source", both).exit_code == 0
    said = " ".join(plain.run("gateway", "--no-nat").stderr.split())
    assert "on the link of 198.51.100.10 routes via that address" in said
    assert f"--nat-source {both}" in said


@pytest.mark.release
def test_config_check_says_that_connections_end_without_a_nat_source(plain: Files) -> None:
    def notes() -> str:
        result = run("config", "check", str(plain.config))
        assert result.exit_code == 0, result.stderr
        return result.stderr

    assert "open connections" not in notes()
    for options in (["--no-nat"], ["--nat-source", "192.0.2.10"]):
        assert plain.run("gateway", *options).exit_code == 0
        assert "open connections" not in notes()
    assert plain.run("gateway", "--nat-source", "").exit_code == 0
    assert "wg0: open connections end at every failover" in notes()
    assert "nefia tunnel gateway wg0 --nat-source 192.0.2.10" in notes()
    plain.config.write_text(
        plain.config.read_text().replace(
            "gateway: true", "gateway: true\n    replicate_connections: false"
        )
    )
    assert "open connections" not in notes()


def test_a_hub_whose_hooks_masquerade_keeps_its_source_address(plain: Files) -> None:
    plain.tunnel.write_bytes(plain.tunnel.read_bytes() + FORMER_HOOKS)
    assert plain.run("gateway").exit_code == 0
    assert nat_of(plain) == (True, None)


@pytest.mark.landing(first=2)
@pytest.mark.parametrize(
    ("options", "why"),
    [
        (("--nat-source", "192.0.2.11"), "not a virtual IP of an earlier address service"),
        (("--nat-source", "eth0"), "does not appear to be an IPv4 or IPv6 address"),
        (("--no-nat", "--nat-source", "192.0.2.10"), "takes no --nat-source"),
        (("--off", "--no-nat"), "takes no option about NAT"),
    ],
)
def test_wrong_options_about_nat_change_nothing(plain: Files, options, why) -> None:
    before = plain.read()
    assert why in plain.run("gateway", *options).stderr
    assert plain.read() == before


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("option", "expected"), [("--nat", (True, "192.0.2.10")), ("--no-nat", (False, None))]
)
def test_a_new_hub_keeps_its_connections(plain: Files, option, expected) -> None:
    result = plain.run(*plain.init, "wg1", option)
    assert nat_of(plain) == expected
    assert ("/24 via 192.0.2.10" in result.stderr) == (option == "--no-nat")
