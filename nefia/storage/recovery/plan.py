"""Plans a recovery: compares the survivors' logs, picks the winner and builds its first entry.

A cluster needs a recovery if a majority of its voters is lost for good. The *winner* is the
survivor with the newest log. Its first entry is a configuration without the lost nodes. The
recovery also starts a new *lineage*, a random id by which the survivors refuse the lost nodes if
they return.
"""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence

from attrs import asdict, evolve, frozen
from cattrs import Converter

from nefia.base.errors import DataDamaged, InvalidArgument, NotMember, OtherCluster, RecoveryRefused
from nefia.raft.configuration import RECOVERED, Configuration, Member, Note
from nefia.raft.effects import Write
from nefia.raft.entries import Entry, HardState, SnapshotMeta
from nefia.raft.quorum import majority
from nefia.raft.timing import MAX_EPOCHS_AHEAD, epoch_of, first_of_next_epoch
from nefia.state.limits import MAX_REASON_CHARACTERS
from nefia.storage.interface import Identity, Stored
from nefia.storage.startup import NOTHING_REPAIRED, missing_from

SUMMARY_FORMAT = 2
"""Format 1 lacks `needs_index`. It is still written when that is 0, so older releases can read
it.
"""

_converter = Converter(forbid_extra_keys=True)


@frozen
class Summary:
    """The facts about one survivor's log that a recovery needs, with its newest configuration."""

    node_id: str
    instance_id: str
    cluster_id: str
    lineage: str
    term: int
    first_index: int
    last_index: int
    last_term: int
    configuration_index: int
    configuration: Configuration
    missing: str = ""
    """A clause that says what corruption has taken from this log; empty if it is complete."""
    needs_index: int = 0
    """If not 0, the log needs a snapshot of this entry and has no trusted one. The other fields
    describe what is left: the log if a discarded snapshot reaches it, else an older snapshot."""

    @classmethod
    def of(cls, identity: Identity, stored: Stored) -> Summary:
        """Summarize a store's contents. `stored.tail` is not used."""
        base = stored.snapshot
        index, configuration = (
            (base.configuration_index, base.configuration) if base else (0, Configuration())
        )
        last_index, last_term = _credible_end(stored)
        credible = [each for each in stored.configurations if each[0] <= last_index]
        if credible:
            index, configuration = credible[-1]
        term, missing = stored.hard_state.term, missing_from(stored)
        if not _follows(term, last_term):
            term, missing = last_term, missing or "its term is impossibly high"
        return cls(
            node_id=identity.node_id,
            instance_id=identity.instance_id,
            cluster_id=identity.cluster_id,
            lineage=identity.lineage,
            term=term,
            first_index=stored.first_index,
            last_index=last_index,
            last_term=last_term,
            configuration_index=index,
            configuration=configuration,
            missing=missing,
        )

    def beginning_behind(self, place: SnapshotMeta) -> Summary:
        """Return the summary of an empty log that starts after the snapshot at `place`."""
        return evolve(
            self,
            term=max(self.term, place.term),
            first_index=place.index + 1,
            last_index=place.index,
            last_term=place.term,
            configuration_index=place.configuration_index,
            configuration=place.configuration,
        )

    def without_log(self, place: SnapshotMeta | None) -> Summary:
        """Return the summary if no snapshot reaches the log. `place` is an older snapshot, if
        any.
        """
        base_index, index = self.first_index - 1, place.index if place else 0
        left = evolve(self, first_index=1, last_index=0, last_term=0)
        return evolve(
            self.beginning_behind(place) if place else left,
            missing=f"no valid snapshot has entries {index + 1} to {base_index}, so the log after "
            f"them, up to entry {self.last_index}, cannot be applied",
            needs_index=base_index,
        )

    @property
    def uses_discarded(self) -> bool:
        """True if the log is usable only with a snapshot that was discarded."""
        return 0 < self.needs_index <= self.last_index

    @property
    def position(self) -> tuple[int, int]:
        """The log with the larger position is more up to date (paper 5.4.1)."""
        return self.last_term, self.last_index


def _follows(term: int, before: int) -> bool:
    """Return True if honest leaders can have reached `term` from `before`.

    `raft.validation` refuses such a jump by a faulty member, but a log may already contain one, and
    no term could follow the highest one.
    """
    return epoch_of(term) <= epoch_of(before) + MAX_EPOCHS_AHEAD


def _credible_end(stored: Stored) -> tuple[int, int]:
    """Return the index and term of the last entry before any with an implausible term."""
    last_term = stored.snapshot.term if stored.snapshot else 0
    for index, term in stored.term_starts:
        if not _follows(term, last_term):
            return index - 1, last_term
        last_term = term
    return stored.last_index, last_term


def to_json(summary: Summary) -> str:
    """Return the text of an exported summary."""
    fields = asdict(summary)
    if not summary.needs_index:
        del fields["needs_index"]
    version = SUMMARY_FORMAT if summary.needs_index else 1
    return json.dumps({"format": version} | fields, indent=2) + "\n"


def from_json(text: str, source: str) -> Summary:
    """Parse the output of `to_json`. Raises InvalidArgument, which names `source`."""
    try:
        raw = json.loads(text)
        if (found := raw.pop("format")) not in (1, SUMMARY_FORMAT):
            raise ValueError(f"format {found}, and this nefia knows up to {SUMMARY_FORMAT}")
        return _converter.structure(raw, Summary)
    except MemoryError:
        raise
    except Exception as error:  # Every other error means that the file is invalid.
        raise InvalidArgument(
            f"{source} is not a recovery summary: {error}",
            hint="Create one on that node with nefia cluster recover --export FILE.",
        ) from error


@frozen
class Ticket:
    """The argument of `--follow`: the new lineage, and the end of the winner's log."""

    lineage: str
    last_term: int
    last_index: int

    def __str__(self) -> str:
        return f"{self.lineage}:{self.last_term}:{self.last_index}"

    @classmethod
    def parse(cls, text: str) -> Ticket:
        """Raises InvalidArgument."""
        lineage, *position = text.split(":")
        if not lineage.isalnum() or len(position) != 2 or not all(map(str.isdecimal, position)):
            raise InvalidArgument(
                f'"{text}" is not what nefia cluster recover has printed for the other survivors'
            )
        return cls(lineage, int(position[0]), int(position[1]))

    def check(self, summary: Summary) -> None:
        """Raise RecoveryRefused if the log in `summary` is newer than the winner's."""
        if summary.position > (self.last_term, self.last_index):
            raise RecoveryRefused(
                f"the log of {summary.node_id} is newer than the winner's: it ends with entry "
                f"{summary.last_index} of term {summary.last_term}, and the winner's log ends with "
                f"entry {self.last_index} of term {self.last_term}",
                hint="Following would lose entries that only this node has. Recover the cluster "
                "here instead, with the summaries of all survivors.",
            )


@frozen
class RecoveryPlan:
    """The decisions of one recovery."""

    survivors: tuple[Summary, ...]
    """This node, which is the winner, and then the other survivors, the newest log first."""
    lost: tuple[str, ...]
    """The voters that are left out."""
    dropped: tuple[str, ...]
    """The learners that are left out."""
    configuration: Configuration
    write: Write
    """The write that starts the new lineage. It must become durable together with the lineage."""

    @property
    def winner(self) -> Summary:
        return self.survivors[0]

    @property
    def absent(self) -> tuple[Member, ...]:
        """All other members in the winner's configuration. None of them may be running."""
        members = self.winner.configuration.members
        return tuple(member for member in members if member.id != self.winner.node_id)


def make_plan(
    me: Summary,
    others: Sequence[Summary],
    lost: Collection[str],
    *,
    address: str,
    reason: str,
    utc_ms: int,
) -> RecoveryPlan:
    """Plan a recovery on this node, `me`. `address` is where the others will reach it.

    Raises InvalidArgument, OtherCluster, NotMember, DataDamaged and RecoveryRefused.
    """
    others = [each for each in others if each != me]  # So that all can be given the same files.
    survivors = tuple(sorted((me, *others), key=lambda each: each.position, reverse=True))
    _check_survivors(me, survivors)
    _check_repairs(survivors)
    winner = survivors[0] if survivors[0].position > me.position else me
    shown = {each.node_id: each for each in survivors}
    _check_lost(winner.configuration, shown, lost)
    if winner is not me:
        raise RecoveryRefused(
            f"{winner.node_id} has the newest log: it ends with entry {winner.last_index} of term "
            f"{winner.last_term}, and the log of {me.node_id} ends with entry {me.last_index} of "
            f"term {me.last_term}",
            hint=f"Run this command on {winner.node_id}, with the summary of {me.node_id}.",
        )
    kept = tuple(_kept(me, shown, address))
    told = f"without {', '.join(sorted(lost))}" if lost else "from a corrupt log"
    note = Note(
        kind=RECOVERED,
        node_id=me.node_id,
        reason=(f"{reason} ({told})" if reason else told)[:MAX_REASON_CHARACTERS],
        utc_ms=utc_ms,
    )
    configuration = me.configuration.with_members(kept, note)
    term = first_of_next_epoch(*(each.term for each in survivors), me.last_term)
    return RecoveryPlan(
        survivors=(me, *(each for each in survivors if each is not me)),
        lost=tuple(sorted(lost)),
        dropped=tuple(sorted(me.configuration.ids - configuration.ids - set(lost))),
        configuration=configuration,
        write=Write(
            sequence=0,
            hard_state=HardState(term),
            entries=(Entry(me.last_index + 1, term, configuration),),
        ),
    )


def _check_survivors(me: Summary, survivors: Sequence[Summary]) -> None:
    if len({each.node_id for each in survivors}) < len(survivors):
        raise InvalidArgument(
            "the same node is given twice; give each survivor's newest summary, and only once"
        )
    for each in survivors:
        if (each.cluster_id, each.lineage) != (me.cluster_id, me.lineage):
            raise OtherCluster(
                f"{each.node_id} belongs to cluster {each.cluster_id}, lineage "
                f"{each.lineage or 'original'}, and {me.node_id} to {me.cluster_id}, "
                f"lineage {me.lineage or 'original'}",
                hint="A node that an earlier recovery left out must be emptied and added again.",
            )


def _check_repairs(survivors: Sequence[Summary]) -> None:
    """Check that some state is left, and that no log is dropped that a survivor can repair."""
    best = next((each for each in survivors if not each.uses_discarded), None)
    for each in survivors:
        if best is not None and 0 < each.needs_index <= best.last_index:
            raise RecoveryRefused(
                f"{each.node_id} has no valid snapshot, but {best.node_id} can supply one, and "
                f"the log of {each.node_id} may be newer",
                hint="Start both daemons, wait for log_healed in the log of "
                f"{each.node_id}, stop them, and run this command again.",
            )
    if not (best := survivors[0]).last_index:
        raise DataDamaged(
            f"{best.node_id} has no usable data: {best.missing}", hint=NOTHING_REPAIRED
        )


def _check_lost(
    configuration: Configuration, shown: Mapping[str, Summary], lost: Collection[str]
) -> None:
    """Check that each voter is a survivor or declared lost, and that the quorum is really lost."""
    if strangers := sorted(set(shown) - configuration.ids):
        raise NotMember(
            f"{strangers[0]} is not a member according to the newest survivor's log",
            hint="Leave it out. Once the cluster runs, empty it and add it again.",
        )
    if unknown := sorted(set(lost) - configuration.voters):
        raise InvalidArgument(
            f"--lost {unknown[0]}: there is no such voter; "
            f"the voters are {', '.join(sorted(configuration.voters))}"
        )
    if both := sorted(set(shown) & set(lost)):
        raise InvalidArgument(f"{both[0]} is given as a survivor and as lost")
    whole = {node_id for node_id, summary in shown.items() if not summary.missing}
    here = whole & configuration.voters
    needed = majority(configuration.voters)
    if len(here) >= needed:
        raise RecoveryRefused(
            f"{', '.join(sorted(here))} are a majority of the {len(configuration.voters)} voters, "
            "so no recovery is needed",
            hint="Start their daemons, and they will elect a leader.",
        )
    if missing := sorted(configuration.voters - set(shown) - set(lost)):
        raise RecoveryRefused(
            f"the voter {missing[0]} is listed neither as a survivor nor as lost",
            hint=f"If it is gone for good, add --lost {missing[0]}. If its disk survives, give its "
            "--data-dir or --summary, because its log may be newer.",
        )


def _kept(me: Summary, shown: dict[str, Summary], address: str) -> Iterator[Member]:
    """Yield the members that remain: this node as a voter, and the others in their old roles.

    A voter with a corrupt log is a learner until it is repaired, because no entry could be
    committed if its vote were needed.
    """
    for member in me.configuration.members:
        if member.id == me.node_id:
            yield evolve(
                member, address=address, voter=True, promote=False, instance=me.instance_id
            )
        elif member.id in shown:
            needs_repair = bool(shown[member.id].missing)
            yield evolve(
                member,
                instance=shown[member.id].instance_id,
                voter=member.voter and not needs_repair,
                promote=member.promote or (member.voter and needs_repair),
            )
