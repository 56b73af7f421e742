"""Remembers the processes that run with a member's identity beside that member.

Such a *clone* appears when somebody copies a member's virtual machine and starts both. The two have
the same node id and data, but each process has its own random *incarnation*. The process at the
member's recorded address counts as the member (`Link.clone_refusal`).
"""

from nefia.api.remarks.net import ClonedNode
from nefia.base.clock import NodeClock
from nefia.net.handshake import Hello, Rejection

MAX_CLONES = 8
"""The limit on remembered clones of one member. The one that was silent longest is forgotten."""
WARNING_SECONDS = 10.0
"""A clone is reported for this long after its last attempt. It makes one each second."""


class CloneTracker:
    """The clones of one member, by incarnation.

    A clone stays refused while the member is down, because it lacks the member's later votes and
    entries.
    """

    def __init__(self, clock: NodeClock) -> None:
        self._clock = clock
        self._seen: dict[str, tuple[float, ClonedNode]] = {}
        """The time of each clone's last attempt, and the reason for refusing it."""

    def __contains__(self, incarnation: str) -> bool:
        return incarnation in self._seen

    def refuse(self, hello: Hello, host: str, recorded: str) -> Rejection:
        """Note an attempt from `host`. The address in `hello` may be a copy of the member's."""
        warning = ClonedNode(node_id=hello.node_id, host=host, address=recorded)
        self.clear(hello.incarnation)
        self._seen[hello.incarnation] = self._clock.now(), warning
        if len(self._seen) > MAX_CLONES:
            self.clear(next(iter(self._seen)))
        return Rejection("other_node", str(warning))

    def clear(self, incarnation: str) -> None:
        """Forget an incarnation, such as one that has answered at the recorded address."""
        self._seen.pop(incarnation, None)

    def warnings(self) -> list[ClonedNode]:
        since = self._clock.now() - WARNING_SECONDS
        recent = {str(each): each for at, each in self._seen.values() if at > since}
        return [recent[sentence] for sentence in sorted(recent)]
