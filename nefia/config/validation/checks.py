"""What no single value shows: whether the settings go together, and with this machine.

Each check yields findings. A finding about a key that is faulty in itself is dropped, so that one
slip gives one message. What is wrong with a service would else show only at the first failover.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path

from nefia.config.report import Report
from nefia.config.schema.top_level import Config
from nefia.config.validation.cluster import (
    check_peers,
    check_required_keys,
    check_stop_budget,
    check_timeouts,
    check_tls,
)
from nefia.config.validation.findings import Finding
from nefia.config.validation.reactor import (
    check_reactor_files,
    check_rules,
    check_single_reactor,
)
from nefia.config.validation.services import (
    check_accounts,
    check_commands,
    check_environments,
    check_names,
    check_no_accounts,
    check_units,
)
from nefia.config.validation.virtual_ips import check_addresses, check_conntrack, check_routes
from nefia.config.validation.wireguard import (
    check_tunnels,
)


def check(config: Config, report: Report, *, is_root: bool) -> None:
    """Note in `report` every mistake that shows only in the whole.

    `is_root`: whether it is for a daemon of root's.
    """
    for find in (*CHECKS, *(AS_ROOT if is_root else AS_ANOTHER)):
        # What is wrong already makes no second mistake, but one check may find several of one key.
        known = [f for f in find(config) if not any(report.is_faulty(key) for key in f.keys)]
        for finding in known:
            report.add(finding.keys[0], finding.sentence)


def check_admin_group(config: Config) -> Iterator[Finding]:
    import grp

    if config.admin_group is not None:
        try:
            grp.getgrnam(config.admin_group)
        except KeyError:
            yield Finding(
                ("admin_group",),
                f'"{config.admin_group}" is not a group of this machine; create it, or leave the '
                "key out",
            )


def check_ownership(config: Config) -> Iterator[Finding]:
    """Whether somebody else could decide what root runs."""
    from nefia.config.validation.ownership import MADE_BY_THE_DAEMON, deciding, why_others_decide

    for key, path in deciding(config):
        if why := why_others_decide(path, is_made_by_us=key in MADE_BY_THE_DAEMON):
            yield Finding((key,), f"{why}: whoever can change it decides what root runs")
    for place in os.get_exec_path() if config.services else ():
        if why := why_others_decide(Path(place)):
            sentence = f"{why}: it is in the PATH, in which root's programs are looked for"
            yield Finding(("services",), sentence)


CHECKS: tuple[Callable[[Config], Iterator[Finding]], ...] = (
    check_required_keys,
    check_timeouts,
    check_stop_budget,
    check_names,
    check_peers,
    check_tls,
    check_admin_group,
    check_tunnels,
    check_addresses,
    check_routes,
    check_conntrack,
    check_commands,
    check_environments,
    check_units,
    check_single_reactor,
    check_reactor_files,
    check_rules,
)
AS_ROOT, AS_ANOTHER = (check_accounts, check_ownership), (check_no_accounts,)
