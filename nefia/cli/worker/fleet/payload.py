"""The payload of a task for `nefia queue work --ssh`: a command, as a string or in an object."""

import msgspec
from msgspec.structs import astuple

from nefia.api.queue import Task
from nefia.base.errors import InvalidArgument
from nefia.cli.session.remote_line import require_plain_name

_FORMS = (
    'the payload must be a command as a JSON string, or an object with the strings "command" and '
    'optionally "user", "directory" and "shell"'
)


class Payload(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    command: str
    user: str = ""
    """The user who logs in. By default, ssh's configuration decides."""
    directory: str = ""
    """Where the command runs. It is literal, and a relative one begins at the user's home."""
    shell: str = ""
    """The program that gets `-c` and the command. By default, the user's login shell."""

    @classmethod
    def of(cls, task: Task) -> Payload:
        """Raises InvalidArgument for a task that is no command for a host."""
        if not task.host:
            raise InvalidArgument("the task has no host; push it with --host or --hosts")
        require_plain_name("the task's host", task.host)
        given = {"command": task.payload} if isinstance(task.payload, str) else task.payload
        try:
            payload = msgspec.convert(given, cls)
        except msgspec.ValidationError, UnicodeError:
            raise InvalidArgument(_FORMS) from None
        if any("\0" in each for each in astuple(payload)):
            raise InvalidArgument("the payload must have no NUL")
        require_plain_name("the payload's user", payload.user)
        return payload
