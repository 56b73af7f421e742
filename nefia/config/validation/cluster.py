"""Checks of the `cluster:` section: identity, timeouts, peers and mTLS files."""

import os
from collections.abc import Collection, Iterator
from pathlib import Path

from nefia.base.errors import TLSFailed
from nefia.base.places import MEMBERS_FILE
from nefia.base.text import format_duration, is_loopback, parse_address
from nefia.config.kinds import kind_of
from nefia.config.schema.top_level import ClusterConfig, Config, tls_files
from nefia.config.validation.findings import Finding, Messages, duplicates
lazy from nefia.tls.credentials import load_credentials

MIN_STOP_BUDGET = 0.2
"""The least time, in seconds, between the end of a lease and the earliest possible successor. The
services must stop within it."""
MIN_ADDRESS_BUDGET = 0.05
"""The same if all services are virtual IPs. The kernel silences those, and nothing has to run."""


def check_enabled(written: Collection[str], config: Config) -> Iterator[Finding]:
    """Refuse a member's file that has lost `enabled`. `written` are the keys in the file.

    The node would run the services alone, while the rest of its cluster runs them too.
    """
    if "cluster.enabled" in written:
        return
    # The second file shows a member whose `data_dir` was lost with the whole section.
    traces = (config.cluster.data_dir / "raft.db", config.state_dir / MEMBERS_FILE)
    if any(key.startswith("cluster.") for key in written):
        yield Finding(
            ("cluster.enabled",),
            "is missing; write enabled: true for a member of a cluster, or enabled: false to run "
            "the services alone, without failover",
        )
    elif trace := next(filter(os.path.exists, traces), None):
        yield Finding(
            ("cluster",),
            f"is missing, but {trace} shows that this machine has been a member of a cluster; put "
            "the section back. Only if no other machine runs these services, write "
            "cluster: {enabled: false} to run them alone",
        )


def check_required_keys(config: Config) -> Iterator[Finding]:
    cluster = config.cluster
    examples = {
        "node_id": (cluster.node_id, "node-1"),
        "bind_addr": (cluster.bind_addr, "0.0.0.0:9700"),
        "advertise_addr": (cluster.advertise_addr, "10.99.0.1:9700"),
    }
    for name, (value, example) in examples.items():
        if cluster.enabled and not value:
            yield Finding(
                (f"cluster.{name}", "cluster.enabled"),
                f'is missing; a cluster needs it, such as {name}: "{example}"',
            )


def check_timeouts(config: Config) -> Iterator[Finding]:
    raft = config.cluster.raft
    lease = "leader_lease"
    heartbeat = "heartbeat_timeout"
    election = "election_timeout"
    if raft.leader_lease >= raft.heartbeat_timeout:
        yield Finding(
            (f"cluster.raft.{lease}", f"cluster.raft.{heartbeat}"),
            f"{format_duration(raft.leader_lease)} is not shorter than {heartbeat}, "
            f"{format_duration(raft.heartbeat_timeout)}; a leader's lease has to end before "
            f"the others may elect a new one, so write a shorter {lease} or a longer {heartbeat}",
        )
    if raft.heartbeat_timeout > raft.election_timeout:
        yield Finding(
            (f"cluster.raft.{heartbeat}", f"cluster.raft.{election}"),
            f"{format_duration(raft.heartbeat_timeout)} is longer than {election}, "
            f"{format_duration(raft.election_timeout)}; write a shorter {heartbeat} or a "
            f"longer {election}",
        )


def check_stop_budget(config: Config) -> Iterator[Finding]:
    raft = config.cluster.raft
    budget = round(raft.heartbeat_timeout - raft.leader_lease, 6)  # 0.35 - 0.15 < 0.2
    others = [each.name for each in config.services if not kind_of(each).needs_only_kernel]
    least = MIN_STOP_BUDGET if others else MIN_ADDRESS_BUDGET
    if config.services and raft.leader_lease < raft.heartbeat_timeout and budget < least:
        who = f"the service {others[0]} needs" if others else "virtual IPs need"
        rule = " (only virtual IPs may have less)" if others else ""
        yield Finding(
            ("cluster.raft.leader_lease", "cluster.raft.heartbeat_timeout", "services"),
            f"leaves {format_duration(budget)} until heartbeat_timeout; {who} at least "
            f"{format_duration(least)} to stop once the lease is lost{rule}, so write a "
            "shorter leader_lease or a longer heartbeat_timeout",
        )


def why_restart_needed(config: Config) -> str:
    """Return why new services do not suit the timeouts with which the daemon runs, or ""."""
    for finding in check_stop_budget(config):
        return f"the leader_lease in force {finding.message}, and restart the daemon"
    return ""


def needs_nftables(stop_budget: float) -> bool:
    """Return whether the budget is so short that only the kernel can keep it."""
    return round(stop_budget, 6) < MIN_STOP_BUDGET


def check_peers(config: Config) -> Iterator[Finding]:
    cluster = config.cluster
    repeats = duplicates(enumerate(peer.id for peer in cluster.peers))
    for number, peer in enumerate(cluster.peers):
        key = f"cluster.peers[{number}]"
        if number in repeats:
            yield Finding(
                (f"{key}.id",),
                f'"{peer.id}" is also the id of peers[{repeats[number]}]; every node has an '
                "id of its own",
            )
        if peer.id == cluster.node_id and peer.address != cluster.advertise_addr:
            yield Finding(
                (f"{key}.id", f"{key}.address", "cluster.node_id", "cluster.advertise_addr"),
                f'"{peer.id}" is this node\'s own id, but {peer.address} is not its '
                "advertise_addr; write the other node's id, or leave this peer out",
            )


def is_open_without_tls(cluster: ClusterConfig) -> bool:
    """Return whether other machines can reach the Raft port, and need no certificate there."""
    if not cluster.enabled or cluster.tls_enabled:
        return False
    return not is_loopback(parse_address(cluster.bind_addr)[0])


def advice(config: Config) -> Messages:
    """Yield notes on settings that are valid but rarely intended."""
    if is_open_without_tls(config.cluster):
        yield (
            f"The cluster has no TLS, so anybody who can reach {config.cluster.bind_addr} can take "
            "part in it. Create a new cluster with nefia cluster init --tls, or convert a running "
            "one (docs/operate/certificates.md)."
        )


def check_tls(config: Config) -> Iterator[Finding]:
    if not config.cluster.tls_enabled:
        return
    cluster = config.cluster
    files = {
        "tls_cert_file": cluster.tls_cert_file,
        "tls_key_file": cluster.tls_key_file,
        "tls_ca_file": cluster.tls_ca_file,
    }
    unusable = {name: why for name, path in files.items() if (why := _why_unusable(path))}
    for name, why in unusable.items():
        yield Finding(
            (f"cluster.{name}",), f"{why}; tls_enabled needs a file that this user may read"
        )
    if not unusable:
        yield from _credentials(cluster)


def _credentials(cluster: ClusterConfig) -> Iterator[Finding]:
    """Check the files' content: that peers would accept it, and that the key is private."""
    try:
        load_credentials(tls_files(cluster), cluster.node_id)
    except TLSFailed as error:
        yield Finding((f"cluster.{error.details['key']}",), error.message)


def _why_unusable(path: Path | None) -> str | None:
    if path is None:
        return "is missing"
    if not os.path.isfile(path):
        return f"{path} is not a file"
    if not os.access(path, os.R_OK, effective_ids=True):
        return f"{path} is not readable"
    return None
