"""The faults, warnings and notices about services that are systemd units."""

import json
import re

from nefia.api.fields import Public
from nefia.api.remarks.remark import MachineFault, Notice, StatusWarning

MAX_NAME_CHARACTERS = 32
"""The longest name that nefia suggests for a service."""


class UnitNotReloaded(StatusWarning, tag="unit_not_reloaded"):
    """A unit's `files` have changed, and its reload has failed."""

    step = "see `journalctl -u {unit:sh}` on that node, fix the files, and reload nefia"
    subject_fields = ("unit",)
    unit: Public[str]

    says = "{unit} may still use its old files, since its reload has failed"


class UnitPartsUnlisted(MachineFault, tag="unit_parts_unlisted"):
    """A unit's work is done by other units, which are not in `services:`.

    That includes a helper which only this unit starts, and which its stop leaves running. Each
    needs a service of its own, with `kind: systemd`.
    """

    headline = "parts of {unit} can run on every node"
    step = (
        "add to `services:`, before {unit} or in its place: `{services}`. If one is meant to run "
        "on every node, enable it instead"
    )
    scope = "cluster"
    subject_fields = ("unit",)
    unit: Public[str]
    parts: Public[tuple[str, ...]]
    """The other units."""
    data_keys: dict[str, dict[str, tuple[str, ...]]]
    """The suggested keys for each other unit's data. They are empty if nothing hints at any."""

    says = "{unit} leaves its work to {parts}, which can start on any node and fail unnoticed"

    @property
    def services(self) -> list[str]:
        """A service with `kind: systemd` for each of the other units."""
        return [_entry_of(part, self.data_keys.get(part, {})) for part in self.parts]

    @property
    def undeclared(self) -> list[str]:
        return [part for part in self.parts if not self.data_keys.get(part)]

    def chosen_step(self) -> str:
        step = self.step
        if self.undeclared:
            step += (
                ". Give {undeclared} the key `data`, `shared_data` or `accept_local_data` too "
                "(docs/guides/data.md)"
            )
        if any(its.get("data") or its.get("shared_data") for its in self.data_keys.values()):
            step += ". Check those directories, and run `nefia data accept` where the data is"
        return step


def _entry_of(unit: str, data_keys: dict[str, tuple[str, ...]]) -> str:
    """Return the service that runs a unit, in YAML."""
    name = re.sub(r"[^a-z0-9]+", "-", unit.removesuffix(".service").lower())
    name = name[-MAX_NAME_CHARACTERS:].strip("-")
    keys = [f"name: '{name}'", "kind: systemd", f"unit: '{unit}'"]
    keys += [f"{key}: {json.dumps(paths)}" for key, paths in data_keys.items()]
    return f"{{{', '.join(keys)}}}"


class UnitHasTimer(MachineFault, tag="unit_has_timer"):
    """A timer triggers a unit that stays active, so the job does not run on its schedule."""

    headline = "{unit} does not run on its timer's schedule"
    step = (
        "to run a job on one machine only, take it out of `services:` and follow "
        "docs/guides/scheduled-jobs.md. If it needs no schedule, stop and disable {units}"
    )
    scope = "cluster"
    subject_fields = ("unit",)
    unit: Public[str]
    units: Public[tuple[str, ...]]
    """The timers."""

    says = (
        "{unit} does not run on the schedule of {units}, because nefia starts it once and keeps it "
        "active"
    )


class UnitStartsTimer(MachineFault, tag="unit_starts_timer"):
    """Only a unit in `services:` starts a timer, and the unit's stop leaves that timer running."""

    headline = "the timers that {unit} starts can run on every node"
    step = (
        "to run the job on one machine only, take the timer out of the unit's dependencies and "
        "follow docs/guides/scheduled-jobs.md. To run it on every node, enable the timer with "
        "`WantedBy=timers.target`"
    )
    scope = "cluster"
    subject_fields = ("unit",)
    unit: Public[str]
    units: Public[tuple[str, ...]]
    """The timers."""

    says = "{unit} starts {units} outside the fence, so after a switchover a job runs on two nodes"


class StrayUnitRuns(StatusWarning, tag="stray_unit_runs"):
    """A unit runs on this node without the lease, and systemd does not stop it."""

    headline = "{unit} may run on two nodes"
    step = "if it still runs on that node, end it now with `systemctl kill {unit:sh}`"
    subject_fields = ("unit",)
    unit: Public[str]
    error: str

    says = (
        "{unit} runs on this node although nefia has not started it here, so it may run on two "
        "nodes ({error})"
    )


class UnitFileChanged(Notice, tag="unit_file_changed"):
    """A unit's file or drop-ins have changed, as by a push, and systemd still uses the old ones."""

    subject_fields = ("unit",)
    unit: Public[str]

    says = "the unit file of {unit} has changed, and systemd has not read it"
    step = (
        "run `systemctl daemon-reload` on each node. When a short interruption is acceptable, run "
        "`systemctl restart {unit:sh}` on the leader"
    )


class UnitStillGated(Notice, tag="unit_still_gated"):
    """A unit has left `services:` and keeps its gate, or it would start on every node at a boot."""

    headline = "{unit} stays gated while it is enabled"
    subject_fields = ("unit",)
    unit: Public[str]
    enabled: Public[tuple[str, ...]]
    """The unit itself, or the enabled units that would start it."""

    says = "{unit} is no service any more, and cannot start on this node while it is enabled"
    step = (
        "if it is no longer needed, run `systemctl disable {enabled:sh}` on each node. To run it "
        "on every node, follow docs/guides/systemd-units.md"
    )
