"""Every log event in the source has a readable message."""

import ast
import re
import subprocess
import sys

import pytest

from nefia.base.errors import DataDamaged, DiskFailed, OutOfResources
from nefia.base.log_messages import MESSAGES
from nefia.services.interface import ServiceState
from tests import ROOT

pytestmark = pytest.mark.slow

LOG_CALL = re.compile(
    r"log\.(debug|info|warning|error|exception|critical)$|_out\.log$|_encoder\.(info|warning)$|^getattr\(_log"
)
"""Calls whose first argument is the event."""
FORWARDING_CALL = re.compile(r"(events|findings)\.report$|self\._(report|failed)$")
"""Methods that pass an event on to the log. They count only in a file that logs a variable."""
COMPUTED = {
    *(f"service_{state.value}" for state in ServiceState),
    *(error.code for error in (DataDamaged, DiskFailed, OutOfResources)),
}
IN_VARIABLES = {"cluster_found", "memory_not_locked", "not_urgent", "state_differs"}


def names_in(node):
    match node:
        case ast.Constant(value=str(name)) if re.fullmatch("[a-z_]+", name):
            return {name} - {"info", "warning"}
        case ast.IfExp():
            return names_in(node.body) | names_in(node.orelse)
    return set()


def events_in(source):
    calls = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)]
    calls = [(ast.unparse(call.func), call.args) for call in calls if call.args]
    found = [names_in(args[0]) for name, args in calls if LOG_CALL.search(name)]
    if set() in found or "events.report(" in source:
        forwarded = (args[:2] for name, args in calls if FORWARDING_CALL.search(name))
        found += [names_in(arg) for args in forwarded for arg in args]
    return set().union(*found)


def test_the_table_has_exactly_the_events_of_the_source():
    sources = [
        path.read_text() for path in (ROOT / "nefia").rglob("*.py") if path.stem != "log_messages"
    ]
    events = set().union(*(events_in(each) for each in sources if re.search("log|report", each)))
    assert all(any(f'"{name}"' in each for each in sources) for name in IN_VARIABLES)
    assert events | COMPUTED | IN_VARIABLES == MESSAGES.keys()


def test_a_line_ends_with_the_message():
    program = (
        "from nefia.logs import configure; import structlog; configure({}); "
        "log = structlog.get_logger(); log.info('ready', a=1); log.info('of_a_program')"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    ours, theirs = done.stderr.splitlines()
    assert ours.endswith('event=ready a=1 message="The daemon is ready."')
    assert theirs.endswith("event=of_a_program")
