"""The warnings and notices about services that are systemd units."""

from __future__ import annotations

from nefia.api.fields import Public
from nefia.api.remarks.remark import Notice, StatusWarning


class UnitNotReloaded(StatusWarning, tag="unit_not_reloaded"):
    """A unit's `files` have changed, and its reload has failed."""

    remedy = "Read `journalctl -u UNIT` on that node, correct the unit's files, and reload nefia."
    subject_fields = ("unit",)
    unit: Public[str]

    says = "{unit} may still use its old files, since its reload has failed"
    advice = "see journalctl -u {unit}, fix the files, and reload nefia"


class UnitPartsUnlisted(StatusWarning, tag="unit_parts_unlisted"):
    """A unit's work is done by other units, which are not in `services:`."""

    headline = "parts of {unit} can fail unnoticed"
    remedy = (
        "Add each of the other units to `services:` with `kind: systemd`, before that unit or in "
        "its place."
    )
    scope = "cluster"
    subject_fields = ("unit",)
    unit: Public[str]
    parts: Public[tuple[str, ...]]
    """The other units."""

    says = "{unit} leaves its work to {parts}, which can start on any node and fail unnoticed"
    advice = (
        "add each to services: with kind: systemd and unit: NAME, before {unit} or in its place"
    )


class UnitHasTimer(StatusWarning, tag="unit_has_timer"):
    """A timer triggers a unit that stays active, so the job does not run on its schedule."""

    headline = "{unit} does not run on its timer's schedule"
    remedy = (
        "If the job needs its schedule, take the unit out of `services:`, and run it as a "
        "scheduled job. If it does not, stop and disable the timer."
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
    advice = (
        "to run a job on one machine only, take it out of services: and follow "
        "docs/guides/scheduled-jobs.md. If it needs no schedule, stop and disable {units}"
    )


class StrayUnitRuns(StatusWarning, tag="stray_unit_runs"):
    """A unit runs on this node without the lease, and systemd does not stop it."""

    headline = "{unit} may run on two nodes"
    remedy = (
        "If the unit still runs on that node, end it now with `systemctl kill UNIT`: it may run on "
        "two nodes."
    )
    subject_fields = ("unit",)
    unit: Public[str]
    error: str

    says = (
        "{unit} runs on this node although nefia has not started it here, so it may run on two "
        "nodes ({error})"
    )
    advice = "if it still runs, end it now with systemctl kill {unit}"


class UnitFileChanged(Notice, tag="unit_file_changed"):
    """A unit's file or drop-ins have changed, as by a push, and systemd still uses the old ones."""

    subject_fields = ("unit",)
    unit: Public[str]

    says = "the unit file of {unit} has changed, and systemd has not read it"
    advice = (
        "run systemctl daemon-reload on each node. When a short interruption is acceptable, run "
        "systemctl restart {unit} on the leader"
    )
    remedy = (
        "Run `systemctl daemon-reload` on each node. When a short interruption is acceptable, run "
        "`systemctl restart UNIT` on the leader."
    )


class UnitUngated(Notice, tag="unit_ungated"):
    """An enabled unit has left `services:`, so nothing keeps it from starting on every node."""

    headline = "{unit} would start on every node at the next boot"
    unit: Public[str]

    says = (
        "{unit} was removed from services: but is enabled, so it starts on this node at the next "
        "boot"
    )
    advice = "to prevent that, run systemctl disable {unit} on each node"
    remedy = "To prevent that, run `systemctl disable UNIT` on each node."
