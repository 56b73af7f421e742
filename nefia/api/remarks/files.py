"""The faults about a service's `files:`."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Fault, MachineFault


class DataInFiles(MachineFault, tag="data_in_files"):
    """A service's `files:` include data, which a push would replace by another machine's copy."""

    headline = "the files: of {service} include data"
    says = "the files: of {service} include data, which a push would overwrite: {path} {why}"
    advice = "{cure}"
    remedy = (
        "List only code and settings in `files:`, or move the data elsewhere on each server. Until "
        "then, a push, a rollback and `nefia cluster invite` are refused."
    )
    subject_fields = ("service", "path")
    service: Public[str]
    path: str
    why: str
    """What makes it data, as the rest of a sentence about the path."""
    cure: str
    """How to separate it from the files."""


class UnpushedFilesRun(Fault, tag="unpushed_files_run"):
    """A service has started again by itself, as after a crash, while its files were edited."""

    headline = "{service} runs files that were not pushed"
    says = "{service} has restarted with changes that no push or reload has applied: {paths}"
    advice = (
        "run nefia config push here. If they are not meant to run, undo them and run nefia service "
        "restart {service:sh}"
    )
    remedy = (
        "Run `nefia config push` on that node, or undo the changes and restart the service. "
        "Deploy with `nefia config push --file`, which leaves the live files alone until then."
    )
    service: Public[str]
    paths: str
