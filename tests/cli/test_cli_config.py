"""The output of `nefia config check` for a valid file."""

from pathlib import Path

from click.testing import CliRunner

from nefia.cli.root import root


def test_interfaces_that_the_machine_lacks_are_named(tmp_path: Path) -> None:
    path = tmp_path / "nefia.yaml"
    path.write_text(
        "services:\n"
        "  - {name: a, kind: address, address: 192.0.2.10/24, interface: lo}\n"
        "  - {name: b, kind: address, address: 192.0.2.11/24, interface: absent7}\n"
    )
    result = CliRunner().invoke(root, ["--config", str(path), "config", "check"])
    assert result.exit_code == 0
    assert "now: service b: there is no interface absent7." in result.stderr
