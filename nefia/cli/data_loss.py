"""Tells the operator of `nefia data accept --accept-loss` what follows, before it happens.

Suppose that the operator means to load a dump, and accepts an empty database for that. The
application starts on it at once, unless it was stopped. And once the dump is loaded, the
application gives out order numbers again that the queue still knows as the keys of finished tasks.
"""

import os

from nefia.api.status import Status
from nefia.cli.confirmation import confirm
from nefia.cli.output import note

PAGE = "docs/guides/restore-dump.md"
NEWER_STATE = (
    "The queue's tasks, their keys and the key-value store may be newer than this data. If a "
    "service uses a task's key again, such as an order number, the queue takes the new task for a "
    "duplicate. See `nefia queue list` and `nefia kv list`. `nefia queue remove --queue QUEUE "
    "--state done` frees a queue's keys, and `nefia kv delete KEY` deletes a value."
)


def confirm_start_on_other_data(status: Status, *, yes: bool) -> None:
    """Name the services that will run on the accepted data, and ask on a terminal.

    A script is not asked, since it has said --accept-loss. Raises Conflict if the answer is no.
    """
    names = [each.name for each in status.services if each.wanted]
    if names:
        note(
            f"These services will start at once, or keep running: {', '.join(names)}. If you have "
            f"yet to load a dump, first stop the database's clients with `nefia service stop NAME` "
            f"({PAGE})."
        )
    note(NEWER_STATE)
    if names and os.isatty(0):
        confirm(f"Go on with the data that {status.node_id} has now?", yes=yes)
