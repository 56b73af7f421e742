"""Sample configurations and plans for a recovery."""

from collections.abc import Sequence
from pathlib import Path

from nefia.config import ClusterConfig, Config
from nefia.raft.configuration import Configuration, Member
from nefia.storage.recovery.plan import RecoveryPlan, Summary, make_plan


def config_of(directory: Path, name: str) -> Config:
    return Config(
        path=None,
        state_dir=directory,
        cluster=ClusterConfig(
            enabled=True,
            node_id=name,
            bind_addr="127.0.0.1:1",
            advertise_addr=f"{name}.invalid:9700",
            data_dir=directory / name,
        ),
    )


UTC_MS = 1_700_000_000_000
FIVE = Configuration(
    [Member(name, f"{name}:9700", voter=True, instance=f"disk-{name}") for name in "abcde"]
    + [Member("f", "f:9700", voter=False, promote=True)]
)


def summary(name: str, last_index: int = 40, last_term: int = 7, term: int = 7) -> Summary:
    return Summary(
        node_id=name,
        instance_id=f"disk-{name}",
        cluster_id="cafe",
        lineage="",
        term=term,
        first_index=1,
        last_index=last_index,
        last_term=last_term,
        configuration_index=3,
        configuration=FIVE,
    )


def plan_of(me: Summary, *others: Summary, lost: str | Sequence[str] = "cde") -> RecoveryPlan:
    return make_plan(me, others, list(lost), address="a:9700", reason="flood", utc_ms=UTC_MS)
