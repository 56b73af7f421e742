"""All machines are destroyed, and docs/operate/restore.md builds a new cluster from the backup."""

from __future__ import annotations

import re
import shlex
from contextlib import ExitStack

from pyrage.x25519 import Identity

from tests.lab.hosts import Host
from tests.lab.tunnels import HUB_IN_TUNNEL
from tests.manual.pages import blocks, commands
from tests.trials.hub import Hub, form, join
from tests.waiting import until

BACK_UP, *_ = (
    command for block in blocks("docs/operate/backup.md") for command, _ in commands(block)
)
[RESTORE] = [block for block in blocks("docs/operate/restore.md") if block.kind == "sh"]


def reaches_hub(host: Host) -> bool:
    return "1 received" in host.run("ping", "-c1", "-W1", HUB_IN_TUNNEL, check=False)


def on_a_terminal(command: str, answer: str) -> str:
    """Return a line that runs `command` on a terminal, and types `answer` there."""
    return f"echo {answer} | script --quiet --return --command {shlex.quote(command)} /dev/null"


def all_destroyed(hub: Hub) -> None:
    """A laptop's old configuration connects to the restored hub, also after a failover."""
    first, *_ = form(hub)
    identity = Identity.generate()
    (first.root / "root/backup.pub").write_text(f"{identity.to_public()}\n")
    hub.type(first, "nefia snapshot save /root/empty.snapshot")
    hub.type(first, "nefia tunnel add laptop > /root/laptop.conf")
    hub.type(first, "nefia queue push 42")
    declined = on_a_terminal("nefia snapshot restore /root/empty.snapshot", "n")
    assert "would be dropped: laptop." in hub.type(first, declined, fails=True)
    hub.type(first, "nefia config push --yes")
    hub.type(first, BACK_UP)
    sealed = (first.root / "var/backups/nefia.age").read_bytes()
    configuration = hub.directory / "wg0.conf"
    configuration.touch(0o600)
    configuration.write_text((first.root / "root/laptop.conf").read_text())
    with ExitStack() as stack:
        laptop = hub.add_host(stack, "10.99.0.101")
        laptop.run("wg-quick", "up", str(configuration))
        until(lambda: reaches_hub(laptop), "the laptop connects")
        for machine in [*hub.machines]:
            hub.switch_off(machine)
        assert not reaches_hub(laptop)

        new = hub.add("node-1", "10.99.0.21")
        (new.root / "nefia.age").write_bytes(sealed)
        (new.root / "backup.key").write_text(f"{identity}\n")
        dry_run, restore, start = (command for command, _ in commands(RESTORE))
        assert "files: laptop." in hub.type(new, dry_run)
        assert "--addr" in hub.type(new, restore, fails=True)
        hub.type(new, on_a_terminal(f"{restore} --addr {new.address}:9700", "y"))
        hub.type(new, start)
        until(lambda: reaches_hub(laptop), "the laptop connects to the restored hub")
        hub.say("The laptop's old configuration has connected.")
        assert re.search(r"\b42\b", hub.type(new, "nefia queue list -o wide"))

        for n in (2, 3):
            join(hub, new, hub.add(f"node-{n}", f"10.99.0.2{n}"))
        hub.settled()
        hub.type(new, "nefia config push --yes; nefia cluster history")
        hub.switch_off(hub.settled())
        hub.leader()
        until(lambda: reaches_hub(laptop), "the laptop connects after a failover")


SCENARIOS = [all_destroyed]
