"""A staged node (`staged`) that can switch over."""

import trio

from nefia.node.placement.detours import Detours, FetchedReport
from nefia.node.placement.leader_placement import LeaderPlacement
from nefia.node.placement.leadership_transfer import LeadershipTransfer
from nefia.node.placement.requests import PlacementRequests
from nefia.node.switchover_lock import SwitchoverLock
from tests.node.staged import TERM, StagedNode


class StagedHistory:
    def __init__(self):
        self.events = []
        self.seconds = 0.0

    async def record(self, what, node_id=None, reason=""):
        self.events.append((what, node_id, reason))
        await trio.sleep(self.seconds)
        return True


class SwitchingNode(StagedNode):
    """The target of a Raft transfer catches up and wins, unless a test replaces `play_out`."""

    def __init__(self, nursery, *members, **timeouts):
        super().__init__(*members, **timeouts)
        self.history = StagedHistory()
        self.reasons = []
        self.raft_transfers = []
        """The target of each, and its extra time."""
        self.catch_up_seconds = self.election_seconds = 0.0
        self.behind_detour = None
        """The report that another voter fetches from a silent one."""
        self.transfers = LeadershipTransfer(
            self.replica,
            self.clock,
            self.history,
            lambda: self.services,
            self.reasons.append,
            self.findings,
            SwitchoverLock(),
            self.records.own_failure,
        )
        detours = Detours(self.health, self.clock, self.mesh.calls, self.raft.options)
        self.leader_placement = LeaderPlacement(self.transfers, self.records, self.survey, detours)
        self.requests = PlacementRequests(self.leader_placement, self.transfers, _no_other_scripts)
        self.mesh.calls.members = self._fetch
        self.raft.transfer = self._transfer
        self._nursery = nursery

    async def _fetch(self, peer, request):
        return FetchedReport(self.behind_detour)

    def _transfer(self, now, target, extra_seconds):
        assert now == trio.current_time()
        self.raft_transfers.append((target, extra_seconds))
        self.leader.transferring = True
        self._nursery.start_soon(self.play_out, target)

    async def play_out(self, target):
        await trio.sleep(self.catch_up_seconds)
        self.leader.transfer_sent = True
        self.replica.notice()
        await trio.sleep(self.election_seconds)
        self.follow(target, TERM + 1)

    async def abort(self, target):
        """A replacement for `play_out`, in which the target does not catch up."""
        self.leader.transferring = False
        self.replica.notice()

    def after(self, seconds, action, *arguments):
        async def act():
            await trio.sleep(seconds)
            action(*arguments)
            self.replica.notice()

        self._nursery.start_soon(act)

    def lag(self, names, entries=1):
        for name in names:
            self.progress[name].match_index -= entries


async def _no_other_scripts(peers):
    return {peer: [] for peer in peers}
