"""Warnings about what should be equal on all members, and is not."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import StatusWarning
from nefia.base.container import reload_command
from nefia.base.text import capitalized


class ConfigDrift(StatusWarning, tag="config_drift"):
    """The settings or files of these members differ from the leader's version: from what a push or
    a reload has last applied there. The leader itself may be among them. `seen_by` is this node,
    and `unpushed` are the files among them that no push copies."""

    headline = "the members' configurations differ"
    step = "run `nefia config push` on the node with the right configuration"
    scope = "cluster"
    lasts_seconds = 300.0  # An operator edits and reloads one node after the other.
    leader: Public[str]
    seen_by: Public[str]
    keys: Public[dict[str, str]]
    push_helps: bool
    unpushed: Public[tuple[str, ...]] = ()
    needs_restart: bool = False
    has_images: bool = False
    """Whether one tag names different container images on two servers."""

    def fact(self) -> str:
        return "; ".join(map(self._fact_about, self.keys))

    def _fact_about(self, node: str) -> str:
        keys = self.keys[node]
        if node == self.leader:
            return f"leader {node} has edits that no push or reload has applied: {keys}"
        whose = "" if node == self.seen_by else f"of {node} "
        return f"configuration {whose}differs from leader {self.leader}: {keys}"

    def chosen_step(self) -> str:
        steps = []
        if self.push_helps and self.leader in self.keys:
            steps.append(
                "to keep the edits, run `nefia config push` on {leader}, or make them on all "
                "servers. To discard them, undo them, or run `nefia config push --force` on "
                "another server"
            )
        elif self.push_helps:
            steps.append(f"{self.step}, or make it equal on all nodes and run `{reload_command()}`")
        if self.unpushed:
            steps.append(
                "to make {unpushed} equal, copy from the node with the right version, or add the "
                "path to the service's `files:` and push"
            )
        if self.has_images:
            steps.append(
                "to make an image equal, run `docker pull` for it on each server, or copy it with "
                "`docker save` and `docker load`"
            )
        if self.needs_restart:
            which = "the keys below `cluster.raft`" if steps else "these keys"
            steps.append(
                f"a push does not copy {which}: make them equal in each nefia.yaml, and restart "
                "the daemons one by one"
            )
        first, *more = steps or [self.step]
        return ". ".join([first, *map(capitalized, more)])


class OperatorKeysDiffer(StatusWarning, tag="operator_keys_differ"):
    """The members of each group pin one operator key, and those in `unpinned` none."""

    headline = "the members pin different operator keys"
    step = (
        "run `nefia cert operator-key` on a node with the right key, and the line that it prints "
        "on the others"
    )
    scope = "cluster"
    groups: Public[tuple[tuple[str, ...], ...]]
    unpinned: Public[tuple[str, ...]]

    def fact(self) -> str:
        found = [
            f"{'another' if number else 'one'} on {', '.join(group)}"
            for number, group in enumerate(self.groups)
        ]
        found += [f"none on {', '.join(self.unpinned)}"] if self.unpinned else []
        return (
            f"the members pin different operator keys ({'; '.join(found)}), so some will refuse "
            "a push or a new CA"
        )
