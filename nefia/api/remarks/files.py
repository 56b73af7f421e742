"""The faults and notices about a service's `files:`."""

from nefia.api.fields import HIDDEN, Public
from nefia.api.remarks.remark import Fault, MachineFault, Notice


class DataInFiles(MachineFault, tag="data_in_files"):
    """A service's `files:` include data, which a push would replace by another machine's copy."""

    headline = "the files: of {service} include data"
    says = "the files: of {service} include data, which a push would overwrite: {path} {why}"
    step = (
        "list only code and settings in `files:`, or move the data elsewhere on each server. Until "
        "then, a push, a rollback and `nefia cluster invite` are refused"
    )
    subject_fields = ("service", "path")
    service: Public[str]
    path: str
    why: str
    """What makes it data, as the rest of a sentence about the path."""
    cure: str
    """How to separate it from the files."""

    def chosen_step(self) -> str:
        return self.step if self.cure == HIDDEN else "{cure}"


class UnpushedFilesRun(Fault, tag="unpushed_files_run"):
    """A service has started by itself, as after a crash or a failover, with edited files."""

    headline = "{service} runs files that were not pushed"
    says = "{service} has started with changes that no push or reload has applied: {paths}"
    step = (
        "run `nefia config push` on that node. If the changes are not meant to run, undo them and "
        "run `nefia service restart {service:sh}`. To leave the live files alone until a push, "
        "deploy with `nefia config push --file`"
    )
    service: Public[str]
    paths: str


class FilesLeft(Notice, tag="files_left"):
    """A rollback has left files in a service's `files:`, since a service may have stored them."""

    headline = "a rollback has left files that a service may have stored"
    says = "a rollback has left these files, since a service may have stored them: {paths}"
    step = (
        "have the service store such files outside its `files:`, and move them there. If they are "
        "code, delete them on each server. Then reload nefia"
    )
    paths: str


class FilesSaved(Notice, tag="files_saved"):
    """A rollback has deleted files that `--file` had not brought, and has kept copies of them."""

    headline = "a rollback has deleted files, and kept copies"
    says = "{directory} has copies of files that a rollback has deleted: {paths}"
    step = (
        "look whether a service has stored any of them. Once you need none, delete that directory "
        "and reload nefia"
    )
    directory: str
    paths: str
