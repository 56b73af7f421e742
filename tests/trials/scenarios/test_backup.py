"""All machines are destroyed, and docs/operate/restore.md builds a new cluster from the backup."""

import re
import shlex
import shutil

from pyrage.x25519 import Identity

from tests.lab.manual_hub import ManualHub
from tests.lab.procedures import PUSH, join
from tests.lab.site import Site
from tests.lab.tunnels import reaches
from tests.manual.pages import blocks, commands
from tests.waiting import at_leisure

BACK_UP, *_ = (
    command for block in blocks("docs/operate/backup.md") for command, _ in commands(block)
)
[RESTORE] = [block for block in blocks("docs/operate/restore.md") if block.kind == "sh"]


def on_a_terminal(command: str, answer: str) -> str:
    """Return a line that runs `command` on a terminal, and types `answer` there."""
    return f"echo {answer} | script --quiet --return --command {shlex.quote(command)} /dev/null"


def test_an_old_laptop_connects_to_the_restored_hub(site: Site, hub: ManualHub, timeouts):
    first, *_ = hub.form(timeouts)
    identity = Identity.generate()
    first.write("root/backup.pub", f"{identity.to_public()}\n")
    first.type("nefia snapshot save /root/empty.snapshot")
    first.type("nefia tunnel add laptop > /root/laptop.conf")
    first.type("nefia queue push 42")
    declined = on_a_terminal("nefia snapshot restore /root/empty.snapshot", "n")
    assert "stay as they are" in first.type(declined, fails=True)
    first.type(PUSH)
    [digest] = re.findall(r"SHA-256: (\w+)", first.type(BACK_UP))
    sealed = (first.root / "var/backups/nefia.age").read_bytes()
    laptop = site.add_host(101)
    laptop.run("wg-quick", "up", shutil.copy(first.root / "root/laptop.conf", site.directory))
    at_leisure(lambda: reaches(laptop), "the laptop connects")
    for machine in site.powered:
        machine.switch_off()
    assert not reaches(laptop, seconds=1)

    new = site.add_machine("node-1", number=21)
    (new.root / "nefia.age").write_bytes(sealed)
    new.write("backup.key", f"{identity}\n")
    new.write("nefia.sha256", f"{digest}\n")
    dry_run, restore, start = (command for command, _ in commands(RESTORE))
    assert "files: laptop." in new.type(dry_run)
    assert "--addr" in new.type(restore, fails=True)
    new.type(on_a_terminal(f"{restore} --addr {new.ip}:9700", "y"))
    new.type(start)
    at_leisure(lambda: reaches(laptop), "the laptop connects to the restored hub")
    assert re.search(r"\b42\b", new.type("nefia queue list -o wide"))

    for n in (2, 3):
        join(new, site.add_machine(f"node-{n}", number=20 + n))
    site.healthy()
    new.type("nefia config push --yes; nefia cluster history")
    site.healthy().switch_off()
    site.leader()
    at_leisure(lambda: reaches(laptop), "the laptop connects after a failover")
