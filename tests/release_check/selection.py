"""Which stages a name stands for, and which of them are the gate of a release."""

from collections.abc import Sequence

from tests.release_check.stage import FORMS, NORMAL, Stage

GATE = (
    # These two need the whole machine.
    "landing",
    "tests-alone",
    # The simulators and the tests on daemons have found most bugs, and projects and data can do the
    # most harm. The longest start first, so that no core is idle at the end.
    "tests-3",
    "compose-life-debian",
    "tests-1",
    "tests-2",
    "compose-fence-debian",
    "data",
    "compose-care-debian",
    "oracle:short",
    "seeds-jobs:short",
    "tests-simulated-1:short",
    # What is shipped, and an upgrade.
    "package-bookworm",
    "boot",
    "machines-patching",
    "setup",
    "guest:short",
    "units:short",
    "stops:short",
    "databases:short",
    "programs:short",
    "upgrades-busy",
    # Trials on real daemons, and samples of the long checks.
    "failovers:short",
    "tests-simulated-2:short",
    "properties",
    "interruption",
    "connections",
    "rest",
    "queue",
    "disks:short",
    "seeds-daemon:short",
    "seeds-kv:short",
    "seeds-workers:short",
    "seeds-hostile:short",
    "seeds-provisioning:short",
    "seeds-core:short",
    "fuzz:short",
    "manual",
)
"""A release must pass these once. Together they have to fit into 90 minutes on two cores."""


def named(name: str, stages: Sequence[Stage], form: str = NORMAL) -> list[Stage]:
    """Return the stages that `name` stands for, which are none if it is unknown.

    `mutants` means `mutants-1` and so on, and `failovers:short` the short form whatever `form` is.
    `gate` means the gate, and `long` every stage that the gate leaves out or shortens.
    """
    if ":" in name:
        name, _, form = name.partition(":")
        if form not in FORMS:
            return []
    if name == "gate":
        return [stage for each in GATE for stage in named(each, stages, form)]
    if name == "long":
        chosen = [stage for stage in stages if stage.name not in GATE]
    else:
        chosen = [stage for stage in stages if f"{stage.name}-".startswith(f"{name}-")]
    return [stage.in_form(form) for stage in chosen]
