"""A daemon whose pushes pass the real parser and the real state machine."""

from contextlib import contextmanager
from types import SimpleNamespace

import nefia
from nefia.admin.actions.table import COMMANDS
from nefia.admin.views import Views
from nefia.base.feature_levels import NEWEST_LEVEL
from nefia.state.commands import validate
from nefia.state.records import unless_refused
from tests.cli.fake_daemon import FakeDaemon
from tests.state.dying import at_level


@contextmanager
def queue_in(directory, lost=(), refused=(), level=NEWEST_LEVEL):
    """Yield a client and its state. The answers to the requests `lost`, counted from 1, get lost.
    The requests `refused` find the state full."""
    driver = at_level(level)
    actions = SimpleNamespace(_node=SimpleNamespace(replica=SimpleNamespace(feature_level=level)))
    action = COMMANDS["queue_push"]
    requests = []

    def push(request):
        requests.append(request)
        if len(requests) in refused:
            return nefia.Overloaded("the state is full")
        try:
            command = action.command(actions, request)
            validate(command, request.request_id)
            outcome = unless_refused(driver.do(command, request.request_id))
        except nefia.NefiaError as error:
            return error
        if len(requests) in lost:
            return nefia.OutcomeUnknown("no answer")
        return action.view(Views(0), request, outcome)

    with FakeDaemon(directory, is_exact=True, queue_push=push):
        yield nefia.Client(directory / "admin.sock"), driver.machine
