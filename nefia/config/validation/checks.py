"""Runs every check that needs more than a single value.

A finding about a key that already has an error is dropped, so that one slip gives one message.
Without these checks, an error in a service would show only at the first failover.
"""

import os
from collections.abc import Iterator
from functools import partial
lazy import grp

from nefia.config.kinds import checks_of
from nefia.config.migrations.carried_over import check_older_services
from nefia.config.report import Report
from nefia.config.schema.top_level import Config
from nefia.config.validation.cluster import (
    check_enabled,
    check_peers,
    check_required_keys,
    check_stop_budget,
    check_timeouts,
    check_tls,
)
from nefia.config.validation.data import check_data
from nefia.config.validation.findings import Check, Finding
from nefia.config.validation.ownership import check_ownership
from nefia.config.validation.programs import programs_run_by
from nefia.config.validation.public_addresses import check_public_addresses
from nefia.config.validation.services import (
    check_accounts,
    check_eligibility,
    check_environments,
    check_headers,
    check_names,
    check_no_accounts,
    check_requires,
    check_role,
    check_validators,
)


def check(config: Config, report: Report, *, is_root: bool) -> None:
    """Add the findings of all checks to `report`. `is_root` says whether root runs the daemon."""
    of_user: tuple[Check, ...] = (check_ownership,) if is_root else ()
    if config.cluster.may_lead:  # A witness runs nothing.
        of_user = (check_accounts if is_root else check_no_accounts, *of_user)
    of_keys: Check = partial(check_enabled, report.lines)
    for find in (of_keys, *CHECKS, *checks_of(config), *of_user):
        # Filter before adding, since one check may have several findings for one key.
        known = [f for f in find(config) if not any(report.is_faulty(key) for key in f.keys)]
        for finding in known:
            report.add(finding.keys[0], finding.message)


def check_socket_groups(config: Config) -> Iterator[Finding]:
    groups = {"admin_group": config.admin_group, "worker_socket.group": config.worker_socket.group}
    for key, group in groups.items():
        if group is None:
            continue
        try:
            grp.getgrnam(group)
        except KeyError:
            yield Finding(
                (key,), f'"{group}" is not a group of this machine; create it, or leave the key out'
            )


def check_worker_directory(config: Config) -> Iterator[Finding]:
    socket = config.worker_socket
    if not socket.grants_anything:
        return
    if config.state_dir.resolve().is_relative_to(socket.directory.resolve()):
        yield Finding(
            ("worker_socket.directory",),
            f"a container that mounts {socket.directory} would get the admin socket and the whole "
            "state; choose a directory for the workers' socket alone",
        )


def check_systemd_run(config: Config) -> Iterator[Finding]:
    """Refuse a command whose program would be systemd's child, and so outside the fence."""
    for number, service in enumerate(config.services if config.cluster.may_lead else ()):
        programs = [each.word for each in programs_run_by(service) if each.key == "run"]
        if "systemd-run" in map(os.path.basename, programs):
            yield Finding(
                (f"services[{number}].run",),
                "runs systemd-run, whose program nefia cannot stop, so it would run on two nodes "
                "after a switchover; write a unit for that program, and use kind: systemd",
            )


CHECKS: tuple[Check, ...] = (
    check_required_keys,
    check_timeouts,
    check_stop_budget,
    check_names,
    check_requires,
    check_peers,
    check_tls,
    check_public_addresses,
    check_socket_groups,
    check_worker_directory,
    check_eligibility,
    check_role,
    check_data,
    check_older_services,
    check_environments,
    check_headers,
    check_validators,
    check_systemd_run,
)
