"""The configurations of `tenure.pml` and `data.pml`, each small enough for an exhaustive search."""

import re
from pathlib import Path

from attrs import frozen

SOURCES = sorted(Path(__file__).parent.glob("*.pml"))
FEATURES = ("MEMBERSHIP", "RESTARTS", "RETUNING", "LATE", "AMNESIA", "GUARD")


def names_given_to(macro: str) -> list[str]:
    """Return the model's rules for "RULE", and its goals for "reach"."""
    text = "".join(path.read_text() for path in SOURCES)
    return sorted(set(re.findall(rf"(?<!#define )\b{macro}\((\w+)", text)))


@frozen(kw_only=True)
class Configuration:
    """The head of `tenure.pml` explains the features and numbers."""

    model: str = "tenure.pml"
    features: tuple[str, ...] = ()
    nodes: int = 3
    leaders: int = 3
    short: int = 1
    long: int = 1
    goals: tuple[str, ...] = ("successor_serves",)
    """States that must be reachable. A model in which nobody serves would be safe too."""
    rules: tuple[str, ...]
    """Without any one of these there must be two owners."""

    def source(self, *, removed: str = "", goal: str = "", replay: bool = False) -> str:
        """Return the text to give to Spin."""
        names = names_given_to("RULE") + names_given_to("reach")
        values = {
            **{name: number for number, name in enumerate(names, 1)},
            **{feature: int(feature in self.features) for feature in FEATURES},
            "N": self.nodes,
            "LEADERS": self.leaders,
            "SHORT": self.short,
            "LONG": self.long,
            "REMOVED": removed or 0,
            "GOAL": goal or 0,
            "REPLAY": int(replay),
        }
        defines = "".join(f"#define {name} {value}\n" for name, value in values.items())
        return f'{defines}#include "{self.model}"\n'


CONFIGURATIONS = {
    "restarts": Configuration(
        features=("RESTARTS", "RETUNING", "AMNESIA"),
        short=1,
        long=3,
        goals=("successor_serves", "amnesia_is_repaired"),
        rules=(
            "votes_state_the_rest",
            "start_counts_as_contact",
            "tenure_is_durable",
            "resumption_keeps_the_wait",
            "amnesia_bars_votes",
        ),
    ),
    "late": Configuration(
        features=("RESTARTS", "LATE"),
        short=1,
        long=2,
        rules=("lease_counts_from_sending", "old_terms_are_refused"),
    ),
    "services": Configuration(
        features=("RESTARTS", "GUARD"),
        short=2,
        long=2,
        goals=(
            "successor_serves",
            "release_saves_the_wait",
            "proof_saves_the_wait",
            "kept_address_is_renewed",
        ),
        rules=(
            "start_awaits_commit",
            "lapse_is_no_turn",
            "keeping_fits_the_budget",
            "only_an_owner_releases",
            "release_awaits_command",
            "release_awaits_address",
            "proof_awaits_command",
            "proof_awaits_address",
            "only_the_last_secret_counts",
        ),
    ),
    "unequal-services": Configuration(
        features=("RESTARTS", "GUARD"),
        short=1,
        long=2,
        rules=("tenure_is_durable",),
    ),
    "late-services": Configuration(
        features=("RESTARTS", "GUARD", "LATE"),
        short=2,
        long=2,
        rules=("lease_counts_from_sending",),
    ),
    "membership": Configuration(
        features=("MEMBERSHIP",),
        nodes=4,
        leaders=2,
        short=1,
        long=2,
        goals=("successor_serves", "successor_serves_among_four"),
        rules=("wait_is_passed_on", "wait_is_announced", "wait_is_stored"),
    ),
    "data": Configuration(
        model="data.pml",
        goals=("successor_serves", "tenure_begins_beside_saving"),
        rules=(
            "only_the_holder_starts",
            "a_comparison_awaits_the_saving",
            "a_loss_forbids_saving",
            "a_loss_ends_the_saving",
            "a_new_tenure_voids_the_request",
        ),
    ),
}
