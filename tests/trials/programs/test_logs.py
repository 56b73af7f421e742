"""`nefia service logs` on real machines, for a command and for a unit."""

import re
import subprocess

import pytest

from tests.lab import faults
from tests.trials.programs.steps import Deployment, install
from tests.waiting import at_leisure

SECRET = "correct-horse-battery"
GREETER = """#!/bin/sh
echo "hello from $NEFIA_NODE_ID with $PASSWORD"
trap 'echo "goodbye from $NEFIA_NODE_ID"; exit 0' TERM
sleep infinity & wait
"""
FILES = {
    "/usr/local/bin/greeter": GREETER,
    "/etc/systemd/system/greeter.service": "[Service]\nExecStart=/usr/local/bin/greeter\n",
}
KINDS = {
    "command": "run: [/usr/local/bin/greeter]",
    "systemd": "unit: greeter.service, accept_local_data: []",
}


@pytest.fixture(params=KINDS)
def greeter(site, request):
    kind = request.param
    install(site, FILES, ["systemctl daemon-reload"])
    keys = f"name: as-{kind}, kind: {kind}, {KINDS[kind]}, env: {{PASSWORD: {SECRET}}}"
    unit = "greeter.service" if kind == "systemd" else ""
    with Deployment(site, f"services: [{{{keys}}}]\n", f"as-{kind}", unit=unit) as deployment:
        yield deployment


def test_following_a_switchover_and_asking_after_a_power_loss(site, greeter, tmp_path):
    bystander = site.others(greeter.leader())[-1]
    followed = tmp_path / "followed"
    argv = bystander.argv("service", "logs", greeter.name, "-f")
    with followed.open("w") as file:
        # The machine ends it, since a signal from here would reach only nsenter.
        subprocess.Popen(["setsid", "--fork", *argv], stdout=file, stderr=file).wait()
    at_leisure(lambda: "hello from" in followed.read_text(), "it follows")
    with greeter.switchover() as (old, new):
        pass
    at_leisure(lambda: f"hello from {new}" in followed.read_text(), "it follows the move")
    story = (
        f"hello from {old} with ${{PASSWORD}}",
        f"goodbye from {old}",
        f"has ended on {old}",
        f"moves from {old} to {new}",
        f"hello from {new} with ${{PASSWORD}}",
    )
    for text in (followed.read_text(), greeter.last_lines()):
        print(text)
        assert re.search("(?s)" + ".*".join(map(re.escape, story)), text)
        assert SECRET not in text

    new.run("journalctl", "--sync")
    with faults.power_loss(new):
        greeter.leader(but=new)
        [archive] = re.findall(rf"{new} could not be asked: .* run: (.*)", greeter.last_lines())
    assert f"hello from {new}" in new.type(archive)
