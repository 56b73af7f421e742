"""What the Debian package's purge deletes. The trial of secrets tries a real one."""

import os
import subprocess
from pathlib import Path

from nefia.cli.cluster.join import PENDING_KEY
from nefia.config import alert_channels
from nefia.config.push import DIRECTORY
from nefia.tls import keystore
from nefia.tls.ca_rotation import RETIRED_CA_KEY
from tests import ROOT

KEYS = (keystore.KEY, keystore.CA_KEY, keystore.OPERATOR_KEY, RETIRED_CA_KEY, PENDING_KEY)
NEFIAS = (
    *(f"etc/nefia/{name}" for name in (*KEYS, keystore.STATEMENTS, f"{DIRECTORY}/1.bundle")),
    f"etc/nefia/{alert_channels.FILE_NAME}",
    f"etc/nefia/node-2/{keystore.KEY}",
    "etc/nefia/.nefia.yaml.new",
    "etc/nefia/.nefia.yaml.state-dir",
    "etc/nefia/scripts/.up.sh.push",
    "etc/wireguard/.wg0.conf.push",
    "etc/wireguard/.wg0.conf.next",
    "etc/wireguard/.0123456789abcdef.nefia-old",
    "etc/nefia/.0123456789abcdef.nefia-new/token",
    "var/lib/nefia/cluster/identity",
    "var/lib/nefia-files/record",
)
OPERATORS = {"etc/nefia/reactor-key.pem", "etc/nefia/scripts/up.sh", "etc/wireguard/wg0.conf"}


def left_after(action: str, root: Path) -> set[str]:
    script = ("sh", ROOT / "packaging/debian/nefia.postrm", action)
    subprocess.run(script, env=os.environ | {"DPKG_ROOT": str(root)}, check=True)
    return {str(path.relative_to(root)) for path in root.rglob("*") if path.is_file()}


def test_a_purge_leaves_only_the_operators_files(tmp_path: Path) -> None:
    for name in (*NEFIAS, *OPERATORS):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert left_after("remove", tmp_path) == {*NEFIAS, *OPERATORS}
    assert left_after("purge", tmp_path) == OPERATORS


def test_a_purge_of_a_machine_that_never_ran_nefia(tmp_path: Path) -> None:
    assert left_after("purge", tmp_path) == set()
