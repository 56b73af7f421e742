"""`nefia cluster init --tls`: the files that it writes, and that a refusal leaves nothing
behind.
"""

import json
from pathlib import Path

import pytest

from nefia.base.errors import AlreadyInitialized, InvalidConfiguration, Permission
from nefia.cli.cluster.bootstrap import certify, initialize_with_tls
from nefia.cli.framework import Setup
from nefia.tls.keystore import CA, CA_KEY, CERT, KEY, MODES, OPERATOR_KEY, OPERATOR_PIN
from tests.cli.fake_daemon import run
from tests.processes import free_ports

pytestmark = pytest.mark.slow


@pytest.fixture
def setup(tmp_path: Path) -> Setup:
    """An uninitialized node: its nefia.yaml, and no state."""
    made = Setup()
    made.config, made.state_dir = str(tmp_path / "nefia.yaml"), str(tmp_path / "state")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    (tmp_path / "nefia.yaml").write_text(
        "cluster:\n"
        "  enabled: true  # mine\n"
        "  node_id: node-1\n"
        f"  bind_addr: {address}\n"
        f"  advertise_addr: {address}\n"
    )
    return made


def contents(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


def test_the_first_node_gets_a_ca_and_a_certificate(setup: Setup, tmp_path: Path) -> None:
    assert initialize_with_tls(setup, force=False)
    assert contents(tmp_path).keys() == {
        "nefia.yaml",
        CA,
        CA_KEY,
        CERT,
        KEY,
        OPERATOR_KEY,
        OPERATOR_PIN,
    }
    for name in contents(tmp_path).keys() - {"nefia.yaml"}:
        assert (tmp_path / name).stat().st_mode & 0o777 == MODES[name]
    cluster = setup.load().cluster
    assert cluster.tls_enabled
    assert cluster.tls_cert_file == tmp_path / CERT
    assert "enabled: true  # mine" in (tmp_path / "nefia.yaml").read_text()


@pytest.mark.release
def test_a_ca_whose_key_others_may_know_is_refused(setup: Setup, tmp_path: Path) -> None:
    certify(tmp_path, "node-1")
    (tmp_path / CA_KEY).chmod(0o644)
    before = contents(tmp_path)
    with pytest.raises(Permission, match=f"chmod 0600 {tmp_path / CA_KEY}"):
        initialize_with_tls(setup, force=False)
    assert contents(tmp_path) == before
    (tmp_path / CA_KEY).chmod(0o600)
    initialize_with_tls(setup, force=False)


@pytest.mark.release
def test_a_second_time_changes_nothing(setup: Setup, tmp_path: Path) -> None:
    initialize_with_tls(setup, force=False)
    before = contents(tmp_path)
    with pytest.raises(AlreadyInitialized):
        initialize_with_tls(setup, force=True)
    assert contents(tmp_path) == before


def test_a_cluster_without_tls_stays_as_it_is(setup: Setup, tmp_path: Path) -> None:
    setup.initialize(None)
    before = contents(tmp_path)
    with pytest.raises(AlreadyInitialized):
        initialize_with_tls(setup, force=False)
    assert contents(tmp_path) == before


def test_the_documented_example_works_before_its_files_are_there(
    setup: Setup, tmp_path: Path
) -> None:
    path = tmp_path / "nefia.yaml"
    with path.open("a") as file:
        file.write(f"  tls_enabled: true\n  tls_cert_file: {tmp_path / CERT}\n")
        file.write(f"  tls_key_file: {tmp_path / KEY}\n  tls_ca_file: {tmp_path / CA}\n")
    before = path.read_text()
    initialize_with_tls(setup, force=False)
    assert path.read_text() == before


def test_mistakes_are_reported_for_the_file_itself(setup: Setup, tmp_path: Path) -> None:
    path = tmp_path / "nefia.yaml"
    path.write_text(path.read_text() + "  bind_adr: x\n")
    before = contents(tmp_path)
    with pytest.raises(InvalidConfiguration, match=f"{path}:6: cluster.bind_adr"):
        initialize_with_tls(setup, force=False)
    assert contents(tmp_path) == before


def init(setup: Setup, *options: str):
    places = ("--config", setup.config, "--state-dir", setup.state_dir)
    return run(*places, "cluster", "init", *options)


def test_if_needed_does_not_pass_off_a_plain_cluster_as_one_with_tls(setup, tmp_path):
    assert init(setup).exit_code == 0
    before = contents(tmp_path)
    refused = init(setup, "--tls", "--if-needed")
    assert refused.exit_code == 1
    assert "error: conflict:" in refused.output
    assert "nefia cert issue" in refused.output
    assert contents(tmp_path) == before


@pytest.mark.release
def test_a_plain_cluster_is_told_how_to_get_tls(setup):
    init(setup)
    refused = init(setup, "--tls")
    assert "error: already_initialized:" in refused.output
    assert "nefia cert issue" in refused.output


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(
    ("first", "second"),
    [((), ()), ((), ("--force",)), (("--tls",), ()), (("--tls",), ("--tls", "--force"))],
)
def test_if_needed_succeeds_if_all_that_is_asked_for_is_in_force(setup, first, second):
    init(setup, *first)
    again = init(setup, *second, "--if-needed", "-o", "json")
    assert again.exit_code == 0
    assert json.loads(again.stdout)["changed"] is False


@pytest.mark.release
def test_if_needed_does_not_pass_a_node_whose_certificate_is_missing(setup, tmp_path):
    init(setup, "--tls")
    (tmp_path / CERT).unlink()
    (tmp_path / KEY).unlink()
    refused = init(setup, "--tls", "--if-needed")
    assert refused.exit_code == 2
    assert f"{tmp_path / CERT} is not a file" in refused.stderr


@pytest.mark.landing(first=1)
@pytest.mark.parametrize(("options", "step"), [((), "add-peer --id"), (("--tls",), "invite ID")])
def test_the_next_step_is_named(setup, options, step):
    assert f"nefia cluster {step}" in init(setup, *options).stderr
