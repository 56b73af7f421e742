"""The faults about a service's `files:`."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import MachineFault


class DataInFiles(MachineFault, tag="data_in_files"):
    """A service's `files:` include data, which a push would replace by another machine's copy."""

    headline = "the files: of {service} include data"
    says = "the files: of {service} include data, which a push would overwrite: {path} {why}"
    advice = "{cure}"
    remedy = (
        "List only code and settings in `files:`, or move the data elsewhere on each server. Until "
        "then, a push and `nefia cluster invite` are refused."
    )
    subject_fields = ("service", "path")
    service: Public[str]
    path: str
    why: str
    """What makes it data, as the rest of a sentence about the path."""
    cure: str
    """How to separate it from the files."""
