"""`nefia queue work --ssh`: runs a payload on the task's host, and knows whether it has begun.

ssh exits with 255 if it cannot connect, if it loses the connection, and if the command exits with
255. Only in the first case may the command be repeated. So the command is not among ssh's
arguments. The host reports that it is ready, and only then does it get the command, on stdin. Until
then the command has not left this machine. When it ends, the host reports its exit code.

A command goes on when its connection is lost, as when the leader crashes. The queue then takes its
outcome for unknown, and offers the host's next command. Only the host knows whether the first has
ended. So each command has a *mark* there, a named pipe that its shell keeps open. A host that finds
an open mark reports that task instead of being ready. The kernel closes the pipe when the shell is
killed or the host reboots, so unlike a file with a pid, a stale mark never passes for a live one.

The reports are in the output, each between two copies of a random marker.
"""

import os
from collections.abc import Callable, Collection
from hashlib import blake2b

from nefia.api.queue import Task
from nefia.base.command_runner import Dialogue
from nefia.base.errors import InvalidArgument
from nefia.cli.session.remote_line import escaped, for_any_shell, require_plain_name, word
from nefia.cli.session.ssh import ReportFilter, new_marker

_OPTIONS = ("-T", "-o", "RemoteCommand=none", "-o", "ControlMaster=no")
"""ssh must not open a shared connection, which would be killed with this attempt's processes."""
_BUSY = "busy with "
_TAKE_MARK = """\
_marks=/tmp/nefia-$(id -u)
_mark=$_marks/{line}.{run}.{task}
mkdir -m 700 "$_marks" 2>/dev/null
if [ -O "$_marks" ] && [ ! -h "$_marks" ] && mkfifo "$_mark" 2>/dev/null; then
    exec 9<>"$_mark"
    for _task in {cancelled}; do rm -f "$_marks"/{line}.*."$_task"; done
    for _other in "$_marks"/{line}.*; do
        [ "$_other" = "$_mark" ] && continue
        if [ -p "$_other" ] && (trap '' PIPE; exec 8<>"$_other" >"$_other" 8<&-; echo) 2>/dev/null
        then
            read -r _ <>"$_other"
            rm -f "$_mark"
            printf '%s%s%s' {marker} {busy}"${{_other##*.}}" {marker}
            exit
        fi
        rm -f "$_other"
    done
else
    _mark=
fi
"""
"""A write to a pipe succeeds only if somebody has it open for reading. Descriptor 8 keeps the
opening from blocking, and `read` takes the written line out again. A host that cannot make the mark
in a directory of the user's own runs the command without one.
"""
_NO_MARK = "_mark=\n"
_RECEIVE = """\
printf '%s%s' {marker} {marker}
if read -r line; then eval "$(printf "$line")"; else rm -f "$_mark"; fi
"""
"""`read` fails without the line's end, so a command that has arrived in part does not run."""
_RUN = """\
{{
    "${{SHELL:-sh}}" -c {command} </dev/null 9<&-
    set -- "$?"
    rm -f "$_mark" 2>/dev/null
    printf '%s%s%s' {marker} "$1" {marker}
}} 2>&1 | {{ cat; cat >/dev/null; }}
"""
"""The command may start a daemon that goes on printing. The first `cat` ends with the connection,
and the second then discards that output, so that the daemon gets no SIGPIPE.
"""


class RemoteCommand(Dialogue):
    """One attempt to run a task over ssh. Raises InvalidArgument for a task that is no command.

    The host gets the command only while `may_begin` returns True. With `is_in_order`, it runs the
    command only if no earlier one of the queue still runs, apart from those that are `cancelled`.
    """

    def __init__(
        self,
        task: Task,
        may_begin: Callable[[], bool],
        is_in_order: bool,
        cancelled: Collection[str],
    ) -> None:
        if not task.host:
            raise InvalidArgument("the task has no host; push it with --host or --hosts")
        require_plain_name("the task's host", task.host)
        if not isinstance(task.payload, str) or "\0" in task.payload:
            raise InvalidArgument("the payload must be a command as a JSON string, without NUL")
        marker = new_marker()
        self._may_begin = may_begin
        self._stream = ReportFilter(marker.encode())
        mark = _take_mark(task, marker, cancelled) if is_in_order else _NO_MARK
        receive = for_any_shell(mark + _RECEIVE.format(marker=word(marker)))
        self.arguments = (*_OPTIONS, "--", task.host, receive)
        """These follow the operator's own arguments for ssh."""
        script = _RUN.format(command=word(task.payload), marker=word(marker))
        self.input = escaped(script.encode(errors="backslashreplace")) + b"\n"

    def filter(self, chunk: bytes) -> bytes:
        return self._stream.feed(chunk)

    @property
    def is_input_due(self) -> bool:
        return self.may_have_begun and self._may_begin()

    @property
    def may_have_begun(self) -> bool:
        return self._stream.report is not None and self.busy_with is None

    @property
    def busy_with(self) -> str | None:
        """The id of the task whose command still runs, if the host has reported one."""
        report = self._stream.report or b""
        task_id = report.removeprefix(_BUSY.encode())
        return task_id.decode() if task_id != report and task_id.isdigit() else None

    @property
    def exit_code(self) -> int | None:
        """The command's own exit code, once the host has reported it."""
        report = self._stream.report
        return int(report) if report and report.isdigit() else None


def removal_of_mark(task: Task, earlier: str) -> str:
    """Return the command for the host after which `task` runs beside the task `earlier`."""
    return f"rm /tmp/nefia-*/{_line_of(task)}.*.{earlier}"


def _line_of(task: Task) -> str:
    """Return what the marks of one queue and host begin with. Their names are too free for that."""
    line = f"{task.queue}\0{task.host}".encode(errors="surrogatepass")
    return blake2b(line, digest_size=8).hexdigest()


def _take_mark(task: Task, marker: str, cancelled: Collection[str]) -> str:
    """Return the script's part that takes the mark."""
    return _TAKE_MARK.format(
        line=_line_of(task),
        run=os.urandom(8).hex(),
        task=word(task.id),
        cancelled=" ".join(map(word, cancelled)),
        busy=word(_BUSY),
        marker=word(marker),
    )
