"""`nefia queue work --ssh`: runs a payload on the task's host, and knows whether it has begun.

ssh exits with 255 if it cannot connect, if it loses the connection, and if the command exits with
255. Only in the first case may the command be repeated. So the command is not among ssh's
arguments. The host reports that it is ready, and only then does it get the command, on stdin. Until
then the command has not left this machine. When it ends, the host reports its exit code.

The reports are in the output, each between two copies of a random marker.
"""

from __future__ import annotations

from nefia.api.queue import Task
from nefia.base.command_runner import Dialogue
from nefia.base.errors import InvalidArgument
from nefia.cli.sessions.remote_line import escaped, for_any_shell, require_plain_name, word
from nefia.cli.sessions.ssh import ReportFilter, new_marker

_OPTIONS = ("-T", "-o", "RemoteCommand=none", "-o", "ControlMaster=no")
"""ssh must not open a shared connection. That connection would be killed with this attempt's
processes, while other attempts still use it.
"""
_RECEIVE = """\
printf '%s%s' {marker} {marker}
read -r line && eval "$(printf "$line")"
"""
"""`read` fails without the line's end, so a command that has arrived in part does not run."""
_RUN = """\
{{ "${{SHELL:-sh}}" -c {command} </dev/null; printf '%s%s%s' {marker} "$?" {marker}; }} 2>&1 |
{{ cat; cat >/dev/null; }}
"""
"""The command may start a daemon that goes on printing. The first `cat` ends with the connection,
and the second then discards that output, so that the daemon gets no SIGPIPE.
"""


class RemoteCommand(Dialogue):
    """One attempt to run a task over ssh. Raises InvalidArgument for a task that is no command."""

    def __init__(self, task: Task) -> None:
        if not task.host:
            raise InvalidArgument("the task has no host; push it with --host or --hosts")
        require_plain_name("the task's host", task.host)
        if not isinstance(task.payload, str) or "\0" in task.payload:
            raise InvalidArgument("the payload must be a command as a JSON string, without NUL")
        marker = new_marker()
        self._stream = ReportFilter(marker.encode())
        receive = for_any_shell(_RECEIVE.format(marker=word(marker)))
        self.arguments = (*_OPTIONS, "--", task.host, receive)
        """These follow the operator's own arguments for ssh."""
        script = _RUN.format(command=word(task.payload), marker=word(marker))
        self.input = escaped(script.encode(errors="backslashreplace")) + b"\n"

    def filter(self, chunk: bytes) -> bytes:
        return self._stream.feed(chunk)

    @property
    def is_input_due(self) -> bool:
        return self.may_have_begun

    @property
    def may_have_begun(self) -> bool:
        return self._stream.report is not None

    @property
    def exit_code(self) -> int | None:
        """The command's own exit code, once the host has reported it."""
        report = self._stream.report
        return int(report) if report and report.isdigit() else None
