"""`nefia daemon`, killed by SIGKILL at the step of a push that /etc/nefia/kill-at names.

The steps are milliseconds apart, so a signal from outside would not hit a chosen one.
"""

import os
import signal
from pathlib import Path

FLAG = Path("/etc/nefia/kill-at")
STEPS_OF_EVERY_NODE = ("check", "store", "commit", "committed", "journal", "rename", "reload")
STEPS = (*STEPS_OF_EVERY_NODE, "confirmed")
"""Only the node that pushes has the last one."""


def install(machine) -> None:
    """Make the machine's unit run this program."""
    machine.write("usr/local/lib/killing_daemon.py", Path(__file__).read_text())
    start = "/usr/lib/nefia/bin/python -I /usr/local/lib/killing_daemon.py daemon"
    drop_in = f"[Service]\nExecStart=\nExecStart={start}\n"
    machine.write("etc/systemd/system/nefia.service.d/killing.conf", drop_in)


def reach(step: str) -> None:
    if FLAG.exists() and FLAG.read_text() == step:
        FLAG.unlink()
        os.kill(os.getpid(), signal.SIGKILL)


def surround(owner: object, name: str, before: str = "", after: str = "") -> None:
    original = getattr(owner, name)

    async def surrounded(*arguments):
        reach(before or "nothing")
        result = await original(*arguments)
        reach(after or "nothing")
        return result

    setattr(owner, name, surrounded)


def main() -> None:
    from nefia import cli
    from nefia.config.push import store
    from nefia.daemon.daemon import Daemon
    from nefia.provisioning.push.receiver import Receiver
    from nefia.provisioning.push.sender import Sender
    from nefia.provisioning.statements import Statements

    surround(Receiver, "_review_push", after="check")
    surround(Sender, "_store_and_commit", before="confirmed")
    surround(Receiver, "_keep", after="store")
    surround(Statements, "commit", before="commit", after="committed")
    surround(Daemon, "_reload_services", before="reload")
    rename = Path.rename

    def renamed(path: Path, target: Path) -> Path:
        if target.name == store.INSTALLED:
            reach("rename")
        result = rename(path, target)
        if target.name == store.JOURNAL:
            reach("journal")
        return result

    Path.rename = renamed
    cli.main()


if __name__ == "__main__":
    main()
