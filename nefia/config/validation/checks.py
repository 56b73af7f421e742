"""Runs every check that needs more than a single value.

A finding about a key that already has an error is dropped, so that one slip gives one message.
Without these checks, an error in a service would show only at the first failover.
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
from nefia.config.validation.reactor import check_reactor_files, check_rules, check_single_reactor
from nefia.config.validation.services import (
    check_accounts,
    check_commands,
    check_eligibility,
    check_environments,
    check_names,
    check_no_accounts,
    check_units,
)
from nefia.config.validation.virtual_ips import check_addresses, check_conntrack, check_routes
from nefia.config.validation.wireguard import check_tunnels


def check(config: Config, report: Report, *, is_root: bool) -> None:
    """Add the findings of all checks to `report`. `is_root` says whether root runs the daemon."""
    for find in (*CHECKS, *(AS_ROOT if is_root else AS_OTHER_USER)):
        if find in OF_SERVICE_HOSTS and not config.cluster.may_lead:
            continue
        # Filter before adding, since one check may have several findings for one key.
        known = [f for f in find(config) if not any(report.is_faulty(key) for key in f.keys)]
        for finding in known:
            report.add(finding.keys[0], finding.message)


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
    """Find files through which another user could choose what root runs."""
    from nefia.config.validation.ownership import (
        CREATED_BY_DAEMON,
        trusted_paths,
        why_not_root_only,
    )

    for key, path in trusted_paths(config):
        if why := why_not_root_only(path, is_made_by_us=key in CREATED_BY_DAEMON):
            yield Finding((key,), f"{why}: anyone who can change it can run commands as root")
    for place in os.get_exec_path() if config.services else ():
        if why := why_not_root_only(Path(place)):
            message = f"{why}: it is in the PATH, where root's commands are looked up"
            yield Finding(("services",), message)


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
    check_eligibility,
    check_environments,
    check_units,
    check_single_reactor,
    check_reactor_files,
    check_rules,
)
AS_ROOT, AS_OTHER_USER = (check_accounts, check_ownership), (check_no_accounts,)
OF_SERVICE_HOSTS = (check_tunnels, check_reactor_files, check_accounts, check_no_accounts)
"""The checks of files, programs and users that a witness does not need, since it runs nothing."""
