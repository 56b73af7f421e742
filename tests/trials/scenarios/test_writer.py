"""The writer of `files:` under the shipped units, and a unit that leaves the services."""

from tests.lab.daemon import PATIENT
from tests.lab.machines.nspawn import NspawnMachine
from tests.lab.manual_hub import ManualHub
from tests.lab.procedures import PUSH, append, edit, lead_with
from tests.lab.site import Site
from tests.trials.scenarios.steps import versions
from tests.waiting import at_leisure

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
    accept_local_data: []
    unit: app
    files: [/srv/app/conf.d]
    reload: true
    validate: [sh, -c, "sleep $(cat /etc/pause 2>&- || echo 0); ! grep -r invalid /srv/app/conf.d"]
"""
LISTING = "cd /srv/app && find . -printf '%p %u %g %m %l\\n' | sort && grep -r . ."


def listing(machine: NspawnMachine) -> str:
    return machine.run("sh", "-c", LISTING).stdout


def test_a_directory_of_another_user_is_mirrored(site: Site, hub: ManualHub):
    """The daemon itself cannot write there."""
    first, second, third = machines = hub.form(PATIENT)
    for machine in machines:
        machine.write("etc/systemd/system/app.service", UNIT)
        machine.type("systemctl enable app")
    first.type("useradd --uid 1201 app")
    second.type("useradd --uid 1202 app && install -d -o app -m 750 /srv/app /srv/app/conf.d")
    second.type("cd /srv/app/conf.d && echo one > a && echo two > b && chown app:app a")
    append(second, SERVICE)
    assert 'user "app", which this machine lacks' in second.type(PUSH, fails=True)
    assert not (first.root / "srv/app").exists()
    third.type("useradd --uid 1203 app")
    second.type(PUSH)
    assert len({*map(listing, machines)}) == 1
    lead_with(site, first)
    daemon = f"nsenter --mount --target {first.show('nefia', 'MainPID')}"
    assert "Read-only" in first.type(f"{daemon} touch /srv/app/c", fails=True)

    pid = first.main_pid("app")
    before = listing(first)
    second.type("cd /srv/app/conf.d && rm b && echo invalid > c && ln -s a link")
    assert "c:invalid" in second.type("nefia config push --dry-run", fails=True)
    second.type("echo three > /srv/app/conf.d/c && nefia config push --dry-run")
    assert listing(first) == before
    first.type("echo 7 > /etc/pause")  # A leader stays one while its validator is slow.
    second.type(PUSH)
    assert len({*map(listing, machines)}) == 1
    assert first.run("cat", "/run/reloaded").stdout == "one\nthree\none\n"
    assert first.main_pid("app") == pid
    first.type("rm /etc/pause")
    assert "changed /srv/app/conf.d/b" in first.type("journalctl -o cat -u 'nefia-files@*'")

    catch_up_without_the_socket(site, second, third)

    edit(second, SERVICE, "")
    second.type(PUSH)
    at_leisure(lambda: has_notice(third), "the status names the unit without a gate")
    assert not third.succeeds("systemctl start app && systemctl is-active app")
    third.type("systemctl disable app")
    at_leisure(lambda: not has_notice(third), "the notice has ended")


def test_a_build_that_the_daemon_cannot_see_is_deployed(site: Site, hub: ManualHub):
    """Its sandbox hides /var/tmp."""
    leader, standby = machines = hub.form(PATIENT, count=2)
    for machine in machines:
        machine.write("etc/systemd/system/app.service", UNIT)
    append(standby, SERVICE)
    deploy = f"cd /var/tmp && {PUSH} --file /srv/app/conf.d=dist"
    standby.type("install -d -m 755 /var/tmp/dist && echo one > /var/tmp/dist/a")
    standby.type(deploy)
    assert (leader.root / "srv/app/conf.d/a").read_text() == "one\n"
    before = listing(leader)

    standby.type("echo invalid > /var/tmp/dist/a")
    assert "a:invalid" in standby.type(deploy, fails=True)
    assert {*map(listing, machines)} == {before}
    standby.type("echo two > /var/tmp/dist/a")
    standby.type(deploy)
    assert site.serving().run("cat", "/run/reloaded").stdout == "two\n"
    assert "Nothing to push" in standby.type(PUSH)


def has_notice(machine: NspawnMachine) -> bool:
    status = machine.run("nefia", "cluster", "status", "-o", "json").stdout
    return "systemctl disable app.service" in status


def catch_up_without_the_socket(site: Site, pusher: NspawnMachine, machine: NspawnMachine) -> None:
    """A node with an earlier version's units says what it lacks, and catches up once it has it."""
    machine.type("systemctl mask --now nefia-files.socket")
    pusher.type("echo four > /srv/app/conf.d/c")
    assert "needs nefia-files.socket" in pusher.type(PUSH, fails=True)
    machine.type("systemctl stop nefia")
    pusher.type(PUSH)
    machine.type("systemctl start nefia")
    status = ("nefia", "cluster", "status", "-o", "json")
    at_leisure(lambda: "needs nefia-files" in machine.run(*status).stdout, "its status says why")
    machine.type("systemctl unmask nefia-files.socket && systemctl start nefia-files.socket")
    at_leisure(lambda: len(versions(site)) == 1, "it has caught up")
    assert listing(machine) == listing(pusher)
