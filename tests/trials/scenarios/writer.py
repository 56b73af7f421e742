"""The writer of `files:` under the shipped units, and a unit that leaves the services."""

from __future__ import annotations

from tests.lab.machines.nspawn import Machine
from tests.trials.hub import PATIENT_CONFIG, Hub, form
from tests.trials.scenarios.push import edit, versions
from tests.waiting import until

UNIT = """\
[Service]
ExecStart=sleep infinity
ExecReload=sh -c 'cat /srv/app/conf.d/* > /run/reloaded'
[Install]
WantedBy=multi-user.target
"""
SERVICE = """\
  - name: app
    kind: systemd
    unit: app
    files: [/srv/app/conf.d]
    validate: [sh, -c, "sleep $(cat /etc/pause 2>&- || echo 0); ! grep -r invalid /srv/app/conf.d"]
"""
LISTING = "cd /srv/app && find . -printf '%p %u %g %m %l\\n' | sort && grep -r . ."
PUSH = "nefia config push --yes"


def listing(machine: Machine) -> str:
    return machine.run("sh", "-c", LISTING).stdout


def directory(hub: Hub) -> None:
    """Another user's directory is mirrored, although the daemon cannot write there."""
    first, second, third = machines = form(hub, config=PATIENT_CONFIG)
    for machine in machines:
        (machine.root / "etc/systemd/system/app.service").write_text(UNIT)
        hub.type(machine, "systemctl enable app")
    hub.type(first, "useradd --uid 1201 app")
    hub.type(second, "useradd --uid 1202 app && install -d -o app -m 750 /srv/app /srv/app/conf.d")
    hub.type(second, "cd /srv/app/conf.d && echo one > a && echo two > b && chown app:app a")
    edit(hub, second, "", SERVICE)
    assert 'user "app", which this machine lacks' in hub.type(second, PUSH, fails=True)
    assert not (first.root / "srv/app").exists()
    hub.type(third, "useradd --uid 1203 app")
    hub.type(second, PUSH)
    assert len({*map(listing, machines)}) == 1
    hub.lead_with(first)
    daemon = (
        f"nsenter --mount --target {first.run('pgrep', '-f', 'nefia daemon').stdout.split()[0]}"
    )
    assert "Read-only" in hub.type(first, f"{daemon} touch /srv/app/c", fails=True)

    pid, before = first.main_pid("app"), listing(first)
    hub.type(second, "cd /srv/app/conf.d && rm b && echo invalid > c && ln -s a link")
    assert "c:invalid" in hub.type(second, "nefia config push --dry-run", fails=True)
    hub.type(second, "echo three > /srv/app/conf.d/c && nefia config push --dry-run")
    assert listing(first) == before
    hub.type(first, "echo 7 > /etc/pause")  # A leader stays one while its validator is slow.
    hub.type(second, PUSH)
    assert len({*map(listing, machines)}) == 1
    assert first.run("cat", "/run/reloaded").stdout == "one\nthree\none\n"
    assert first.main_pid("app") == pid
    hub.type(first, "rm /etc/pause")
    assert "changed /srv/app/conf.d/b" in hub.type(first, "journalctl -o cat -u 'nefia-files@*'")

    catch_up_without_the_socket(hub, second, third)

    edit(hub, second, SERVICE, "")
    assert "systemctl disable app.service" in hub.type(second, "nefia config check")
    assert "systemctl disable app.service" in hub.type(second, PUSH)
    until(lambda: has_notice(third), "the status names the unit without a gate")
    assert "starts on every node" in hub.type(
        third, "journalctl -u nefia -o cat | grep app.service"
    )
    hub.type(third, "systemctl disable app")
    until(lambda: not has_notice(third), "the notice has ended")


def has_notice(machine: Machine) -> bool:
    return "systemctl disable" in machine.run("nefia", "cluster", "status", "-o", "json").stdout


def catch_up_without_the_socket(hub: Hub, pusher: Machine, machine: Machine) -> None:
    """A node with an earlier version's units says what it lacks, and catches up once it has it."""
    hub.type(machine, "systemctl mask --now nefia-files.socket")
    hub.type(pusher, "echo four > /srv/app/conf.d/c")
    assert "needs nefia-files.socket" in hub.type(pusher, PUSH, fails=True)
    hub.type(machine, "systemctl stop nefia")
    hub.type(pusher, PUSH)
    hub.type(machine, "systemctl start nefia")
    status = ("nefia", "cluster", "status", "-o", "json")
    until(lambda: "needs nefia-files" in machine.run(*status).stdout, "its status says why")
    hub.type(machine, "systemctl unmask nefia-files.socket && systemctl start nefia-files.socket")
    until(lambda: len(versions(hub)) == 1, "it has caught up")
    assert listing(machine) == listing(pusher)


SCENARIOS = (directory,)
