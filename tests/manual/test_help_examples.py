"""Run the examples of `--help` as they are written, in their order, on a real cluster.

Those of `setup` need systemd, so tests/trials/test_bare_machines.py and test_first_cluster.py run
them.
"""

import pytest

from nefia.cli.help.examples import EXAMPLES
from tests.lab.hosts import TOOLS, needs
from tests.manual.machines import manual_site

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs(*TOOLS, "wg", "wireguard-go")]

WEB = "  - {name: web, kind: command, run: [sleep, '1000000']}\n"
ASKING = ("nefia config push", "nefia config rollback", "nefia drill")
"""A reader answers their question on a terminal."""
NEED_A_HEALTHY_CLUSTER = ("status", "cluster transfer-leader", "config push", "drill")


def test_each_example_succeeds(tmp_path):
    with manual_site(tmp_path) as site:
        first, *others = site.machines
        first.init_hub()
        first.config.write_text(first.config.read_text() + WEB)
        first.found()
        for machine in others:
            machine.join(first)
        site.healthy()
        first.type("nefia config push --yes --force")  # A rollback needs an earlier push.
        first.install("/etc/backup-passphrase", "correct horse battery staple\n", 0o600)

        for command, examples in EXAMPLES.items():
            if command == "setup":
                continue
            if command in NEED_A_HEALTHY_CLUSTER:
                site.healthy()
            if command == "config push":  # The reader has edited the file.
                first.config.write_text(first.config.read_text().replace("1000000", "2000000"))
            for line in examples:
                first.type(f"{line} --yes" if line in ASKING else line)

        assert "1000000" in first.config.read_text()
        assert first.json("kv", "get", "cursor")["value"] == "42"
        assert first.json("tunnel", "list")["peers"] == []
