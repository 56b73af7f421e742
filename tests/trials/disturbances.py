"""Small disturbances, one at a time, must cost a hub no failover and no packet.

    python -m tests.trials.disturbances [--minutes 60] [--seed N] [--harsh] [--old 1]

It needs root. Three nodes with default timeouts and mTLS run a virtual IP and a tunnel, and take
two changes a second. Each incident is printed with the nodes' logs, and the trial goes on. It sums
up at the end, or when it is interrupted.

`--harsh` adds long cuts, kills, freezes and a command. Failovers are then expected, and only two
owners, a lost change or a cluster that does not recover fail the trial.
"""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from nefia.base.errors import NefiaError
from tests.disturbed.changes import Changes, tasks_of
from tests.disturbed.disturbances import Cut, Disturbance, Freeze, Kill, Loss, Stall, Target
from tests.disturbed.probes import Probe, longest_pause, round_trips, silences
from tests.disturbed.site import NODES, NefiaSite, Observation, exit_on_signals, name_of
from tests.releases import RELEASES
from tests.waiting import at_leisure

GAP_SECONDS = 2.0
STEADY_SECONDS = 0.5
LATE_SECONDS = 0.1
"""An answer that takes longer counts as late. That shows a busy machine, and fails nothing."""
CHECK_SECONDS = 120.0
"""The acknowledged changes are checked this often, and progress is printed."""
MAX_LOG_LINES = 40
"""An incident shows this many lines of each node."""
A_FOLLOWER = (Target.FOLLOWER, Target.OTHER_FOLLOWER)


def small_disturbance(chance: random.Random) -> Disturbance:
    follower = chance.choice(A_FOLLOWER)
    cut_off = chance.choice([Target.LEADER, Target.LEADER, follower, Target.ALL])
    cut = Cut(cut_off, chance.uniform(0.05, 0.595))
    loss = Loss(Target.ALL, chance.uniform(1, 10))
    stall = Stall(chance.choice([follower, Target.FOLLOWERS, Target.ALL]), chance.uniform(0.5, 10))
    return chance.choices([cut, loss, stall], weights=[6, 1, 2])[0]


def harsh_disturbance(chance: random.Random) -> Disturbance:
    target = chance.choice([Target.LEADER, chance.choice([*Target])])
    seconds = chance.uniform(0.4, chance.choice([1.2, 4]))
    return chance.choice(
        [
            small_disturbance(chance),
            Cut(target, seconds),
            Cut(Target.LEADER, seconds),
            Stall(target, seconds),
            Kill(target, seconds),
            Freeze(target, seconds, is_total=chance.random() < 0.5),
        ]
    )


def clock(at: float) -> str:
    """Format a Unix time as the nodes' logs do."""
    return f"{time.strftime('%T', time.gmtime(at))}.{int(at % 1 * 1000):03}"


class Trial:
    def __init__(self, site: NefiaSite, changes: Changes, *, is_harsh: bool) -> None:
        self._site, self._changes, self._is_harsh = site, changes, is_harsh
        self._began = time.monotonic()
        self._term = site.daemons[site.owner].status()["term"]
        self._log_sizes = [daemon.log.stat().st_size for daemon in site.daemons]
        self._previous = "none"
        self._counts: Counter[str] = Counter()
        self._checked_changes = 0
        self._longest_pause = 0.0
        self.incidents: list[str] = []

    def run(self, seconds: float, chance: random.Random) -> None:
        """Go on until the time is up, or the cluster does not recover."""
        draw = harsh_disturbance if self._is_harsh else small_disturbance
        next_check = self._began + CHECK_SECONDS
        while time.monotonic() < self._began + seconds and self._disturb(draw(chance)):
            if time.monotonic() >= next_check:
                next_check += CHECK_SECONDS
                self.check_changes()
                print(self._progress(), flush=True)

    def _disturb(self, disturbance: Disturbance) -> bool:
        """Apply and judge one disturbance. Return whether the cluster has recovered."""
        began, leader = time.time(), name_of(self._site.owner)
        effect = disturbance.apply(self._site)
        title = f"{clock(began)} {disturbance} (measured {effect}; {leader} led)"
        self._counts["disturbances"] += 1
        self._counts[type(disturbance).__name__] += 1
        time.sleep(max(0.0, effect.ended + GAP_SECONDS - time.time()))
        failure = self._recover()
        seen = self._site.observe()
        findings = [*self._judge(seen), *filter(None, [failure])]
        logs = self._new_log_lines()
        if findings:
            self._report(title, findings, [self._starvation(seen), *logs])
        self._previous = title
        return failure is None

    def _recover(self) -> str | None:
        """Wait until the services answer. Return what is wrong if they do not."""
        try:
            if self._is_harsh:
                self._site.wait_ready()
            self._site.settle(STEADY_SECONDS)
        except AssertionError as error:
            return f"no recovery: {error}"
        return None

    def _judge(self, seen: Observation) -> list[str]:
        """Count what was seen, and return what of it fails the trial."""
        term, self._term = self._term, max(self._term, self._newest_term())
        probes = [*seen.address, *seen.tunnel]
        self._counts.update(
            {
                "failovers": seen.failovers,
                "terms": self._term - term,
                "overlaps": seen.has_two_owners,
                "probes": len(probes),
                "lost": sum(each.answered is None for each in probes),
                "late": sum(each > LATE_SECONDS for each in round_trips(probes)),
            }
        )
        self._longest_pause = max(self._longest_pause, longest_pause(seen.address))
        unsafe = ["two owners at once"] if seen.has_two_owners else []
        if self._is_harsh:
            return unsafe
        moves = [f"failover to {name_of(self._site.owner)}"] if seen.failovers else []
        elections = [f"election, from term {term} to {self._term}"] if self._term > term else []
        losses = [*lost("virtual IP", seen.address), *lost("tunnel", seen.tunnel)]
        return [*unsafe, *moves, *elections, *losses]

    def _newest_term(self) -> int:
        return (self._site.daemons[self._site.owner].ask("status") or {"term": 0})["term"]

    @staticmethod
    def _starvation(seen: Observation) -> str:
        return (
            f"The probes paused for at most {longest_pause(seen.address) * 1000:.0f} ms, and a "
            f"daemon waited for a CPU {seen.cpu_wait:.0%} of the time."
        )

    def _new_log_lines(self) -> list[str]:
        """Return what the nodes have logged since the last call."""
        shown = []
        for node, daemon in enumerate(self._site.daemons):
            with daemon.log.open("rb") as log:
                log.seek(self._log_sizes[node])
                lines = log.read().decode(errors="replace").splitlines()
                self._log_sizes[node] = log.tell()
            lines = [line for line in lines if "event=output" not in line]  # wireguard-go's banner
            shown += [f"{daemon.node_id}: {line}" for line in lines[:MAX_LOG_LINES]]
            if len(lines) > MAX_LOG_LINES:
                shown.append(f"{daemon.node_id}: and {len(lines) - MAX_LOG_LINES} more lines")
        return shown

    def _report(self, title: str, findings: list[str], details: list[str]) -> None:
        self.incidents.append(f"{title}: {'; '.join(findings)}")
        lines = [f"INCIDENT {title}", *findings, f"The one before: {self._previous}", *details]
        print("\n    ".join(lines), flush=True)

    def check_changes(self) -> None:
        """Every node must come to hold each change that has been acknowledged."""
        acknowledged = {*self._changes.acknowledged}
        missing: dict[str, int] = {}

        def are_complete() -> bool:
            for daemon in self._site.daemons:
                with suppress(NefiaError):
                    missing[daemon.node_id] = len(acknowledged - tasks_of(daemon))
            return len(missing) == len(NODES) and not any(missing.values())

        try:
            at_leisure(are_complete, "all nodes hold all changes", pause=1.0)
            self._checked_changes = len(acknowledged)
        except AssertionError:
            finding = f"acknowledged changes are missing, on the nodes that answer: {missing}"
            self._report(f"{clock(time.time())} check", [finding], self._new_log_lines())

    def _progress(self) -> str:
        minutes, count = (time.monotonic() - self._began) / 60, self._counts["disturbances"]
        return f"{minutes:.1f} minutes, {count} disturbances, {len(self.incidents)} incidents"

    def summary(self) -> str:
        counts, changes = self._counts, self._changes
        kinds = (kind.__name__ for kind in (Cut, Loss, Stall, Kill, Freeze))
        lines = [
            self._progress(),
            ", ".join(f"{kind.lower()}: {counts[kind]}" for kind in kinds if counts[kind]),
            f"failovers: {counts['failovers']}, new terms: {counts['terms']}, "
            f"two owners: {counts['overlaps']}",
            f"probes: {counts['probes']}, lost: {counts['lost']}, answered after more than "
            f"{LATE_SECONDS:g} s: {counts['late']}, longest pause: {self._longest_pause:.2f} s",
            f"changes: {changes.sent}, acknowledged: {len(changes.acknowledged)}, "
            f"found on all nodes at the last check: {self._checked_changes}",
            *self.incidents,
        ]
        return "\n    ".join(lines)


def lost(what: str, probes: list[Probe]) -> list[str]:
    return [
        f"{what} silent for {end - start:.2f} s from {clock(start)}"
        for start, end in silences(probes)
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--harsh", action="store_true", help="more faults, and only safety counts")
    old = f"run this many nodes on {RELEASES[-1]}; a mixed cluster implies --harsh"
    parser.add_argument("--old", type=int, choices=range(len(NODES) + 1), default=0, help=old)
    options = parser.parse_args()
    is_harsh = options.harsh or 0 < options.old < len(NODES)
    # The old nodes come first, because they could not join a cluster at a newer feature level.
    releases = [RELEASES[-1] if node < options.old else None for node in NODES]
    print(f"Seed {options.seed}, nodes: {', '.join(each or 'checkout' for each in releases)}")
    exit_on_signals()
    with (
        tempfile.TemporaryDirectory() as directory,
        NefiaSite(Path(directory), releases, with_command=is_harsh) as site,
    ):
        changes = Changes(site)
        trial = Trial(site, changes, is_harsh=is_harsh)
        try:
            with changes:
                trial.run(options.minutes * 60, random.Random(options.seed))
            trial.check_changes()
        finally:
            print(trial.summary(), flush=True)
    sys.exit(1 if trial.incidents else 0)


if __name__ == "__main__":
    main()
