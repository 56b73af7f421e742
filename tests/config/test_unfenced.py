"""Commands, hooks and units whose work would run outside their fence are found."""

import shlex
from collections import defaultdict
from types import SimpleNamespace

import pytest
import trio

from nefia.base.clock import TrioNodeClock
from nefia.base.errors import InvalidConfiguration
from nefia.config import units
from nefia.config.schema.services import CommandConfig, HookConfig
from nefia.config.validation.unfenced import command_faults, unfenced_starts, unit_faults
from nefia.raft.leader_preference import FailedChecks
from nefia.services import unit_review
from nefia.services.checks.eligibility import EligibilityCheck
from tests.config.what_runs import exec_line, loaded, script
from tests.waiting import eventually


def command(line):
    return CommandConfig(name="app", run=tuple(shlex.split(line)))


def starts(services):
    return [*unfenced_starts(services)]


@pytest.mark.parametrize(
    "line",
    [
        "docker run --rm shop",
        "/usr/bin/docker --context default container start -a shop",
        "docker compose -f /srv/shop/compose.yaml -p shop up",
        "docker-compose --file=compose.yaml up -d",
        "sh -c 'cd /srv/shop && exec docker compose up'",
        "systemd-run --wait docker restart shop",
        "nefia queue work -- docker run job",
        "podman run --rm shop",
    ],
)
def test_a_start_of_containers_is_named(line):
    [fault] = starts([command(line)])
    assert (fault.code(), fault.key) == ("containers_not_fenced", "run")


@pytest.mark.parametrize(
    "line",
    [
        "docker ps",
        "docker logs -f run-1",
        "docker exec db pg_ctl start",
        "docker compose -f up.yaml down",
        "traefik --providers.docker start",
        "my-docker run",
    ],
)
def test_other_commands_are_not_named(line):
    assert starts([command(line)]) == []


def test_the_script_of_a_hook_is_read_without_its_comments(tmp_path):
    script = tmp_path / "promote.sh"
    hook = HookConfig(name="shop", on_promote=(str(script),), on_demote=("docker", "stop", "shop"))
    script.write_text("#!/bin/sh\n# docker start shop\n")
    assert starts([hook]) == []
    script.write_text("#!/bin/sh\ndocker compose \\\n  --file /srv/shop.yaml \\\n  up -d\n")
    assert [each.key for each in starts([hook])] == ["on_promote"]


async def test_the_fault_lasts_until_a_reload_removes_the_command(nursery):
    own = SimpleNamespace(may_lead=True, reason="", failed=FailedChecks(), turns=0)
    members = SimpleNamespace(own=own, update=vars(own).update, node_id="n1", leader_id="n1")
    links = SimpleNamespace(changed=trio.Event(), is_known=True)
    health = SimpleNamespace(links=links, hold=str, obstacle=lambda _: "")
    check = EligibilityCheck(members, TrioNodeClock(), [command("docker run shop")], None, health)
    nursery.start_soon(check.run)

    def codes():
        return [each.code() for each in check.remarks()]

    await eventually(lambda: codes() == ["containers_not_fenced"])
    check.configure([], None)
    await eventually(lambda: codes() == [])


@pytest.mark.parametrize(
    ("service", "is_named"),
    [
        (command("sh -c 'systemctl --no-block start app; exec sleep infinity'"), True),
        (command("sh -c 'systemctl reload nginx; exec app'"), False),
        (HookConfig(name="a", on_promote=("systemctl", "start", "app")), True),
        (HookConfig(name="a", on_promote=("systemctl", "start", "app"), on_demote=("x",)), True),
        (HookConfig(name="a", on_promote=("systemd-run", "app")), True),
        (HookConfig(name="a", on_promote=("systemd-run", "--wait", "chattr", "+i", "/a")), False),
    ],
)
def test_a_unit_that_nothing_stops_is_named(service, is_named):
    assert [each.code() for each in starts([service])] == ["unit_not_fenced"] * is_named


@pytest.mark.parametrize(
    ("line", "is_named"),
    [
        ("systemctl restart app", True),
        ("systemctl reload-or-restart app", True),
        ("systemctl --no-block enable --now app", True),
        ("systemctl --now enable app", True),
        ("systemctl enable app --now", True),
        ("/usr/sbin/service app start", True),
        ("invoke-rc.d app restart", True),
        ("/etc/init.d/app start", True),
        ("systemctl is-active app || systemctl start app", True),
        ("systemctl try-restart app", False),
        ("systemctl try-reload-or-restart app", False),
        ("systemctl enable app; systemctl disable --now other", False),
        ("service app status", False),
        ("nefia service restart app", False),
    ],
)
def test_each_way_to_start_a_unit_is_named(line, is_named):
    argv = ("sh", "-c", line)
    hook = HookConfig(name="a", on_promote=argv)
    checked = CommandConfig(name="b", run=("app",), ready=argv, check=argv)
    keys = [each.key for each in starts([hook, checked])]
    assert keys == ["on_promote", "ready", "check"] * is_named
    shown = defaultdict(str, Id="a.service", ExecStartPost=exec_line(f"/bin/sh -c {line}"))
    assert [each.what for each in unit_faults(shown)] == ["another unit"] * is_named


BRIEF_COMMANDS = [
    ("systemctl is-active b || systemctl start b", "unit_not_fenced"),
    ("systemd-run server", "unit_not_fenced"),
    ("docker start db", "containers_not_fenced"),
    ("docker run --rm -d db", "containers_not_fenced"),
    ("docker run -dp 80:80 web", "containers_not_fenced"),
    ("docker compose run --detach db", "containers_not_fenced"),
    ("ssh web-1 true; docker compose up -d", "containers_not_fenced"),
    ("docker run --rm postgres pg_isready -d shop", ""),
    ("systemd-run --wait probe", ""),
    ("systemctl try-restart b", ""),
    ("ssh web-1 systemctl restart b", ""),
]


@pytest.mark.parametrize(("line", "code"), BRIEF_COMMANDS)
def test_a_check_or_an_exec_may_leave_nothing_running(tmp_path, line, code):
    program = str(script(tmp_path / "brief", line))
    rule = {"name": "r", "match": {"type": "a"}, "do": [{"action": "exec", "run": [program]}]}
    kinds = [
        {"kind": "reactor", "rules": [rule]},
        {"kind": "reactor", "check": [program]},
        {"kind": "systemd", "unit": "a", "accept_local_data": [], "check": [program]},
        {"kind": "command", "run": ["true"], "check": [program]},
    ]
    for keys in kinds:
        for accepted in (False, True):
            config = loaded(tmp_path, services=[{"name": "a", "accept_unfenced": accepted} | keys])
            expected = [code] if code and not accepted else []
            assert [each.code() for each in starts(config.services)] == expected


def test_a_reactors_own_command_line_is_a_mistake_of_the_file(tmp_path):
    action = {"action": "exec", "run": ["/bin/systemctl", "restart", "b"]}
    rule = {"name": "r", "match": {"type": "a"}, "do": [action]}
    with pytest.raises(InvalidConfiguration, match=r"rules\[0\].do of a starts a systemd unit"):
        loaded(tmp_path, services=[{"name": "a", "kind": "reactor", "rules": [rule]}])


@pytest.mark.parametrize("key", ["OnFailure", "OnSuccess"])
@pytest.mark.parametrize(
    ("of_handler", "is_named"),
    [
        ({"Type": "simple"}, True),
        ({"Type": "simple", "WantedBy": "multi-user.target"}, False),
        ({"Type": "", "LoadState": "not-found"}, False),
        *(({"ExecStart": exec_line(f"sh -c {it}")}, bool(code)) for it, code in BRIEF_COMMANDS),
    ],
)
async def test_a_handler_that_outlasts_its_unit_is_named(key, of_handler, is_named):
    unit = defaultdict(str, {"Id": "a.service", key: "b.service reboot.target"})
    handler = defaultdict(str, Id="b.service", LoadState="loaded", Type="oneshot") | of_handler

    async def show(names, *_):
        return [handler for name in names if name == "b.service"]

    found = await unit_review.faults({"a.service": unit}, show)
    assert [(each.code(), each.key) for each in found] == [("unit_leaves_fence", key)] * is_named


def test_an_address_that_no_hook_removes_is_named():
    add = ("ip", "-4", "addr", "add", "192.0.2.10/24", "dev", "eth0")
    [fault] = starts([HookConfig(name="a", on_promote=add)])
    assert fault.code() == "address_not_removed"
    assert starts([HookConfig(name="a", on_promote=add, on_demote=("remove",))]) == []


@pytest.mark.parametrize(
    ("text", "codes"),
    [
        ('subprocess.run(["systemctl", "start", "a"])', ["unit_not_fenced"]),
        ('check_call(\n    [\n "docker",\n "run", image]\n)', ["containers_not_fenced"]),
        ("os.system(f'service {name} restart')", ["unit_not_fenced"]),
        ('spawnSync("systemctl", ["start", "a"])', ["unit_not_fenced"]),
        ('subprocess.run(["systemctl", "status"]); print("try systemctl start a")', []),
    ],
)
def test_the_calls_of_a_script_in_another_language_are_read(tmp_path, text, codes):
    program = script(tmp_path / "app", text, "#!/usr/bin/python3\n")
    assert [each.code() for each in starts([command(str(program))])] == codes


@pytest.mark.parametrize(
    "call",
    ["exec {}/inner", "nice inner", '"$(dirname "$0")/inner"', '"$HERE/inner"', ". {}/library"],
)
def test_scripts_are_followed_to_any_depth(tmp_path, monkeypatch, call):
    monkeypatch.setenv("PATH", str(tmp_path) if call == "nice inner" else "/usr/bin")
    outer = script(tmp_path / "outer", f"{tmp_path}/middle")
    script(tmp_path / "middle", f"{outer} --check\n{call.format(tmp_path)}")
    service = command(str(outer))
    assert not [*command_faults([service]), *starts([service])]

    text = "systemd-run server\ndocker run shop"
    script(tmp_path / "inner", text)
    script(tmp_path / "library", text, first_line="")
    assert [each.code() for each in command_faults([service])] == ["script_leaves_fence"]
    assert [each.code() for each in starts([service])] == ["containers_not_fenced"]


def test_text_that_is_only_printed_starts_nothing(tmp_path):
    usage = script(tmp_path / "start", "echo 'try docker run shop'\nlogger systemctl start a\napp")
    program = script(tmp_path / "app.py", '"""docker run shop"""', "#!/usr/bin/python3\n")
    assert starts([command(str(usage)), command(str(program))]) == []


@pytest.mark.parametrize(
    ("key", "line", "what"),
    [
        ("ExecStart", "/usr/bin/docker run --rm shop", "containers"),
        ("ExecStart", "/usr/bin/docker compose up -d", "containers"),
        ("ExecStart", "/usr/bin/podman run --cgroups=no-conmon -d shop", "containers"),
        ("ExecStart", "/usr/bin/systemd-run --wait server", "another unit"),
        ("ExecStart", "{script}", "another unit"),
        ("ExecStartPre", "/bin/sh -c true ; systemd-run server", "another unit"),
        ("ExecStartPost", "/bin/systemctl start mailer", "another unit"),
        ("ExecStart", "/usr/bin/podman run --name=a --replace --rm --cgroups=split -d a", None),
        ("ExecStartPre", "/usr/bin/systemd-run --wait chattr +i /a", None),
        ("ExecStartPre", "/usr/bin/docker pull shop", None),
        ("ExecStart", "/etc/init.d/legacy start", None),
    ],
)
def test_a_unit_cannot_leave_its_fence(tmp_path, key, line, what):
    inner = script(tmp_path / "inner", "systemd-run server")
    line = line.format(script=script(tmp_path / "outer", inner))
    shown = defaultdict(str, {"Id": "a.service", key: exec_line("/bin/true") + exec_line(line)})
    assert [(it.key, it.what) for it in unit_faults(shown)] == ([(key, what)] if what else [])


@pytest.mark.parametrize(
    ("of_timer", "is_named"),
    [
        ({}, True),
        ({"WantedBy": "a.service timers.target"}, False),
        ({"BindsTo": "a.service"}, False),
        ({"LoadState": "masked"}, False),
    ],
)
async def test_a_timer_that_outlasts_its_unit_is_named(of_timer, is_named):
    unit = defaultdict(str, Id="a.service", Wants="b.timer")
    timer = defaultdict(str, Id="b.timer", LoadState="loaded", WantedBy="a.service") | of_timer

    async def show(names, *_):
        return [timer for name in names if name == "b.timer"]

    found = await unit_review.faults({"a.service": unit}, show)
    assert [each.code() for each in found] == ["unit_starts_timer"] * is_named


@pytest.mark.parametrize(
    ("of_unit", "of_command", "is_named"),
    [
        ({}, {}, True),
        ({"UnitFileState": "disabled", "ActiveState": "active"}, {}, True),
        ({"WorkingDirectory": "/srv/a"}, {}, True),
        ({"WorkingDirectory": "/srv/a"}, {"directory": "/srv/b"}, False),
        ({"UnitFileState": "disabled"}, {}, False),
        ({"DropInPaths": "/etc/systemd/system/a.service.d/zz-nefia.conf"}, {}, False),
        ({"ExecStart": exec_line("/bin/sleep 8")}, {}, False),
        ({}, {"accept_unfenced": True}, False),
    ],
)
def test_a_command_that_a_unit_runs_too_is_named(monkeypatch, of_unit, of_command, is_named):
    enabled = {
        "Id": "a.service",
        "UnitFileState": "enabled",
        "ExecStart": exec_line("/bin/sleep 9"),
    }
    monkeypatch.setattr(units, "show", lambda *_: [defaultdict(str, enabled | of_unit)])
    service = CommandConfig(name="app", run=("sleep", "9"), **of_command)
    assert [each.unit for each in command_faults([service])] == ["a.service"] * is_named


def places(argv):
    """Return what each kind of service, with this command, is refused for, and where."""
    hook = HookConfig(name="a", on_promote=argv, check=argv)
    service = CommandConfig(name="b", run=argv, before_start=argv)
    unit = defaultdict(str, Id="c.service", ExecStart=exec_line(" ".join(argv)))
    faults = [*starts([hook, service]), *command_faults([service]), *unit_faults(unit)]
    assert all(each.place in str(each) for each in faults)
    return {each.place for each in faults}


LOCAL = ["systemctl restart nginx", "docker compose up -d", "systemd-run server"]
LOCAL += ["ip address add 192.0.2.10/24 dev eth0"]
THROUGH_SSH = [
    "ssh web-1 sudo {}",
    '/usr/bin/ssh -o BatchMode=yes "$USER"@"$host" {}',
    "ssh web-1 'cd /srv/shop && {}'",
    'ssh web-1 "cd \\"$top\\"; {}" | logger',
    "ssh web-1 '\n  cd /srv/shop\n  {}\n'",
    "ssh web-1 \\\n  {}",
    "ssh web-1 sh <<'END'\ncd /srv/shop\n{}\nEND",
    "cat <<-END | ssh web-1 sh\n\t{}\n\tEND",
    "for host in a b; do ssh $host 2>&1 {}; done",
]


@pytest.mark.parametrize("local", LOCAL)
@pytest.mark.parametrize("remote", THROUGH_SSH)
def test_what_runs_through_ssh_is_not_refused_and_hides_no_later_line(tmp_path, remote, local):
    text = remote.format(local)
    job = script(tmp_path / "job", text)
    assert places((str(job),)) == set()

    script(job, f"{text}\n{local}\n{local}")
    number = len(text.split("\n")) + 2
    assert f"at {job}:{number}" in places((str(job),))
    assert not any(each.endswith(f":{number - 1}") for each in places((str(job),)))


@pytest.mark.parametrize(
    "line",
    [
        "ssh web-1 uptime && systemctl restart nginx",
        "ssh web-1 'uptime'; systemctl restart nginx",
        'rsync -e "ssh -p 22" a b; systemctl restart "nginx"',
        "service ssh restart",
        "systemctl enable ssh --now",
        "systemctl \\\n  restart nginx",
    ],
)
def test_a_local_start_beside_ssh_is_named_with_its_line(tmp_path, line):
    job = script(tmp_path / "job", f"# A comment.\n\n{line}")
    assert places((str(job),)) == {f"at {job}:4"}


def test_ssh_may_be_the_program_of_a_service(tmp_path):
    argv = ("ssh", "web-1", "cd /srv/shop && docker compose up -d")
    assert places(argv) == set()
    loaded(tmp_path, services=[{"name": "a", "kind": "command", "run": argv}])


def test_a_script_that_runs_only_through_ssh_is_not_read(tmp_path):
    inner = script(tmp_path / "inner", "systemctl restart nginx")
    job = script(tmp_path / "job", f"ssh web-1 {inner}\nssh web-1 sh < {inner}")
    assert places((str(job),)) == places(("ssh", "web-1", str(inner))) == set()
    script(job, f"ssh web-1 {inner}\n{inner}")
    assert places((str(job),)) == {f"at {inner}:2"}


@pytest.mark.parametrize(
    ("call", "is_named"),
    [
        ('run(["ssh", host, "cd /srv/shop && docker compose up -d"])', False),
        ('os.system(f"ssh {host} systemctl restart nginx")', False),
        ('os.system("ssh web-1 uptime; systemctl restart nginx")', True),
        ('run([\n  "systemctl", "restart", "nginx"])', True),
    ],
)
def test_a_call_in_another_language_is_named_with_its_line(tmp_path, call, is_named):
    job = script(tmp_path / "job", f'run([\n  "true"])\n{call}', "#!/usr/bin/python3\n")
    assert places((str(job),)) == ({f"at {job}:4"} if is_named else set())
