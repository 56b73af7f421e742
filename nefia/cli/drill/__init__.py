"""`nefia drill`: cause a failover on purpose, and check what clients saw.

`runner` conducts the drill, `observers` writes and polls the nodes meanwhile, and `verdict`
evaluates the evidence without any I/O.
"""

import click

from nefia.base.errors import EXIT_FAILED, DrillRefused, InvalidArgument
from nefia.cli.confirmation import confirm
from nefia.cli.framework import NefiaCommand, Setup, pass_setup
from nefia.cli.options import duration, yes_option
from nefia.cli.output import cell, line, note, show_data, show_fields
from nefia.cli.processes import server_of
from nefia.cli.trial_tasks import note_leftovers
from nefia.client.admin_client import connect
lazy from nefia.cli.drill.runner import Drill, DrillKind, DrillRunner, prepare
lazy from nefia.cli.drill.verdict import DrillReport, judge
lazy from nefia.cli.feature_parts import ClientTest, command_parts

KINDS = ("transfer", "kill", "freeze")
MAX_PATIENCE_SECONDS = 600.0
VERDICTS = {True: "holds", False: "BROKEN", None: "unknown"}
ANNOUNCEMENTS = {
    "transfer": "The leader {leader} will be asked to switch over to another node.",
    "kill": "The daemon of the leader {leader} (pid {pid}) gets SIGKILL. Its supervisor, such as "
    "systemd, must restart it.",
    "freeze": "The daemon of the leader {leader} (pid {pid}) gets SIGSTOP, and SIGCONT once "
    "another node is the leader.",
}
MANUAL_ANNOUNCEMENT = (
    "The leader {leader} runs on another machine ({address}). This command will tell you what to "
    "run there, and watch the result."
)


@click.command("drill", cls=NefiaCommand)
@click.option(
    "--kind",
    type=click.Choice(KINDS),
    default="transfer",
    show_default=True,
    help="How to remove the leader: a switchover, SIGKILL or SIGSTOP.",
)
@yes_option
@click.option(
    "--patience",
    metavar="DURATION",
    default="1m",
    show_default=True,
    callback=duration,
    help="How long to wait for another leader, and for its services.",
)
@pass_setup
def drill(setup: Setup, /, kind: str, yes: bool, patience: float) -> int:
    """Test a failover: measure the downtime, and check for data loss.

    Meanwhile the drill pushes tasks that no worker can claim, and removes them afterwards. After
    the move it runs nefia tunnel test for each tunnel.
    """
    if not 0 < patience <= MAX_PATIENCE_SECONDS:
        raise InvalidArgument("--patience must be greater than zero and at most 10m")

    path = str(setup.socket_path())
    with connect(path) as connection:
        pid = server_of(connection)
    plan = prepare(DrillKind(kind), path, pid)
    _confirm(plan, yes)
    runner = DrillRunner(plan, patience, note)
    evidence, left = runner.run()
    report = judge(evidence)
    note_leftovers(left, runner.queue)
    tests = _test_clients(setup) if plan.services and report.after else []
    if not show_data(report.to_json() | {"tunnel_tests": tests}):
        _show(report)
        for test in tests:
            _show_test(test)
    return 0 if report.passed else EXIT_FAILED


def _test_clients(setup: Setup) -> list[ClientTest]:
    return [test for part in command_parts() for test in part.test_clients(setup)]


def _show_test(test: ClientTest) -> None:
    line("")
    for text in test.summary():
        line(text)


def _confirm(plan: Drill, yes: bool) -> None:
    """Describe the drill, and raise DrillRefused unless the operator agrees."""
    text = MANUAL_ANNOUNCEMENT if plan.by_hand else ANNOUNCEMENTS[plan.kind]
    pid = plan.local.pid if plan.local else None
    note(text.format(leader=plan.before.node_id, pid=pid, address=plan.address))
    services = f", and these services pause: {', '.join(plan.services)}" if plan.services else ""
    note(f"Until there is a new leader, the cluster accepts no changes{services}.")
    confirm("Run the drill?", yes=yes, refusal=DrillRefused)


def _show(report: DrillReport) -> None:
    fields: dict[str, object] = {
        "Drill": report.kind + (", by hand" if report.by_hand else ""),
        "Leader before": f"{report.before.node_id}, in term {report.before.term}",
        "Leader after": report.after and f"{report.after.node_id}, in term {report.after.term}",
        "Changes": f"{report.acknowledged} acknowledged, one every {_ms(report.usual_ms)}",
        "Write downtime": _ms(report.gap_ms),
    }
    if report.services:
        fields["Service downtime"] = _ms(report.services_gap_ms)
    if report.devices:
        fields["Devices"] = str(report.devices)
    fields["Nodes asked"] = ", ".join(report.compared) or None
    if report.missing:
        fields["Not back yet"] = ", ".join(report.missing)
    show_fields(fields)
    line("")
    for finding in report.findings:
        line(f"{VERDICTS[finding.holds]:7}  {finding.promise} ({finding.detail})")


def _ms(value: float | None) -> str:
    return cell(None) if value is None else f"{value:.0f} ms"
