"""Warnings about what should be equal on all members, and is not."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import StatusWarning
from nefia.base.container import reload_command
from nefia.base.text import listed


class ConfigDrift(StatusWarning, tag="config_drift"):
    """The settings of these members differ from the leader's. `seen_by` is this node, and
    `unpushed` are the files among them that no push copies."""

    headline = "the members' configurations differ"
    remedy = (
        "Run `nefia config push` on the node with the right configuration. `nefia why` "
        "names what a push does not copy."
    )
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
        return "; ".join(
            f"configuration {'' if node == self.seen_by else f'of {node} '}differs from leader "
            f"{self.leader}: {keys}"
            for node, keys in self.keys.items()
        )

    def advised(self) -> str:
        sentences = []
        if self.push_helps:
            sentences.append(
                "Run nefia config push on the node with the right configuration, or make it equal "
                f"on all nodes and run {reload_command()}"
            )
        if self.unpushed:
            sentences.append(
                f"To make {listed(self.unpushed)} equal, copy from the node with the right "
                "version, or add the path to the service's files: and push"
            )
        if self.has_images:
            sentences.append(
                "To make an image equal, run docker pull for it on each server, or copy it with "
                "docker save and docker load"
            )
        if self.needs_restart:
            which = "the keys below cluster.raft" if sentences else "these keys"
            sentences.append(
                f"A push does not copy {which}: make them equal in each nefia.yaml, and restart "
                "the daemons one by one"
            )
        said = ". ".join(sentences)
        return said[:1].lower() + said[1:]


class OperatorKeysDiffer(StatusWarning, tag="operator_keys_differ"):
    """The members of each group pin one operator key, and those in `unpinned` none."""

    headline = "the members pin different operator keys"
    remedy = (
        "Run `nefia cert operator-key` on a node with the right key, and the line that it prints "
        "on the others."
    )
    advice = (
        "run nefia cert operator-key on a node with the right key, and the line that it prints on "
        "the others"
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
