"""Has the leader record each invitation and its use, before the inviting member hands out anything.

The leader also says whether an invitation still holds, since the inviting member's log may lag.
"""

from attrs import field, frozen
from attrs.validators import ge, le, max_len

from nefia.api.cluster import MAX_SECOND
from nefia.api.history import Happening, InvitationUsed, NodeInvited
from nefia.base.caller import set_caller
from nefia.base.clock import sleep
from nefia.base.errors import NefiaError, NoLeader, OutcomeUnknown, Permission
from nefia.base.text import parse_node_id, printable
from nefia.net.call import Call
from nefia.net.calls import Calls
from nefia.node.cluster.revocation import has_changed_since
from nefia.node.history import EventRecorder
from nefia.state.cluster.events import what_happened

PATIENCE_SECONDS = 6.0
"""Long enough for an election, and well within the time limit of the new machine."""
RETRY_SECONDS = 0.2
MAX_ADDRESS_CHARACTERS = 300


@frozen
class Use:
    """The use of a token. The fields are those of `InvitationUsed`, and `Invitation.index`."""

    remote: str = field(validator=max_len(MAX_ADDRESS_CHARACTERS))
    address: str = field(validator=max_len(MAX_ADDRESS_CHARACTERS))
    first_second: int = field(validator=[ge(0), le(MAX_SECOND)])
    index: int | None


@frozen
class InvitationStep:
    """An invitation that `user` creates, or its use."""

    node_id: str = field(validator=lambda _, __, value: parse_node_id(value))
    user: str
    witness: bool
    use: Use | None = None


@frozen
class Recorded:
    index: int
    """The index of the leader's configuration."""


RECORD_INVITATION = Call(51, InvitationStep, Recorded, changes=True, max_bytes=4096)


class InvitationRecorder:
    """Both sides of `RECORD_INVITATION`. `met` is that of `Mesh`."""

    def __init__(self, history: EventRecorder, calls: Calls) -> None:
        self._history = history
        self._replica = history.replica
        self._clock = history.clock
        self._calls = calls
        calls.serve(RECORD_INVITATION, self._record_here)

    async def record(self, step: InvitationStep) -> int:
        """Commit the step's event, and return the index of the cluster's configuration.

        Raises Permission if the invitation has ended, and NoLeader.
        """
        why = "the leader has not answered"
        with self._clock.deadline_scope(self._clock.now() + PATIENCE_SECONDS):
            while True:
                try:
                    return (await self._ask_leader(step)).index
                except Permission:
                    raise
                except NefiaError as error:
                    why = error.message
                await sleep(self._clock, RETRY_SECONDS)
        raise NoLeader(
            f"the invitation cannot be recorded in the cluster's history: {why}",
            hint="see nefia why on a member, and run the command again",
        )

    async def _ask_leader(self, step: InvitationStep) -> Recorded:
        raft = self._replica.raft
        if raft.leader_id in (None, raft.node_id):
            return await self._record_here("", step)
        assert raft.leader_id is not None
        return await self._calls.ask(raft.leader_id, RECORD_INVITATION, step, PATIENCE_SECONDS)

    async def _record_here(self, peer: str, step: InvitationStep) -> Recorded:
        await self._replica.read()
        self._require_open(step)
        index = self._replica.raft.log.configuration_index
        what: Happening = NodeInvited(step.node_id, step.witness)
        if use := step.use:
            places = printable(use.remote), printable(use.address)
            what = InvitationUsed(step.node_id, *places, use.first_second)
            if self._is_recorded(what):  # Or a machine that asks again could flood the history.
                return Recorded(index)
        set_caller(step.user, peer)
        if not await self._history.record(what, step.node_id):
            raise OutcomeUnknown("no majority has confirmed it")
        return Recorded(index)

    def _is_recorded(self, used: InvitationUsed) -> bool:
        """Return whether this use is the last thing that happened to the node's invitations."""
        events = self._replica.applier.machine.history_after(0)
        kinds = NodeInvited.kind(), InvitationUsed.kind()
        found = [each for each in events if each.node_id == used.node and each.kind in kinds]
        if not found or found[-1].kind != used.kind():
            return False
        last = what_happened(found[-1])  # Below feature level 4, that is only a sentence.
        return not isinstance(last, InvitationUsed) or last.first_second == used.first_second

    def _require_open(self, step: InvitationStep) -> None:
        configuration = self._replica.raft.log.configuration
        events = self._replica.applier.machine.history_after(0)
        if step.use and has_changed_since(configuration, events, step.node_id, step.use.index):
            raise Permission(
                f"this invitation has ended, because {step.node_id} was added or removed since",
                hint="run nefia cluster invite again, and use the line that it prints",
            )
