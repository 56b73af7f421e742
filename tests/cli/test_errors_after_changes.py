"""An error that follows a command's change does not say that nothing was changed."""

import click
import pytest
from click.testing import CliRunner

from nefia.api import cluster
from nefia.api.action import Access, declarations
from nefia.base.errors import ShuttingDown
from nefia.cli import framework
from tests.cli.fake_daemon import FakeDaemon

DRAIN = cluster.Drain("n2")
REMOVAL = cluster.RemovePeer("n2", dry_run=True)


def error_after(tmp_path, request, answer):
    """Return what a command prints whose `request` gets `answer`, and whose next read fails."""
    root = framework.Root("nefia", headings={}, shortcuts={})

    @root.command()
    @framework.pass_setup
    def act(setup):
        setup.call(request)
        click.echo("asked")
        setup.call(cluster.GetStatus())

    with FakeDaemon(tmp_path, **{request.action: answer}, status=ShuttingDown("it stops")):
        result = CliRunner().invoke(root, ["act", "--state-dir", str(tmp_path)])
    assert (result.exit_code, result.stdout) == (1, "asked\n")
    return result.stderr


@pytest.mark.parametrize(
    ("asked", "answer", "outcome"),
    [
        (DRAIN, {"changed": True}, "The command had already made a change, which stays."),
        (cluster.ServiceRestart("app"), {}, "The command had already made a change, which stays."),
        (
            cluster.Init(),
            {"cluster_id": "c"},
            "The command had already made a change, which stays.",
        ),
        (DRAIN, {"changed": False}, "Nothing was changed."),
        (REMOVAL, {"changed": True}, "Nothing was changed."),
        (cluster.ServiceList(), {"node_id": "n1", "services": []}, "Nothing was changed."),
    ],
)
def test_the_outcome_is_that_of_the_whole_command(tmp_path, asked, answer, outcome):
    assert error_after(tmp_path, asked, answer) == f"error: shutting_down: it stops.\n{outcome}\n"


def test_each_local_action_is_known_to_change_something_or_not():
    actions = declarations()
    local = {name for name, it in actions.items() if it.access is Access.NODE and not it.reads_only}
    harmless = {"certificate_report", "certificate_survey", "snapshot"}
    harmless |= {"config_check", "reload_check"}
    assert local - harmless == {*framework._LOCAL_CHANGES}
    assert {actions[name].access for name in framework._PASSING_CHANGES} == {Access.CHANGE}
