"""The mechanisms that fence and defend virtual IPs and units, each taken away. They need root."""

from functools import partial

from tests.mutants.mistakes import split_brain

SERVICE = "nefia/guard/kinds/virtual_ip/service.py"
NETLINK = "nefia/linux/netlink.py"
MONITOR = "nefia/services/virtual_ip/conflict_monitor.py"
LEASE = "nefia/guard/kinds/kernel_lease.py"
KERNEL = "tests/guard/test_kernel_lease.py::"
LOCKS = "tests/guard/test_kernel_locks.py::"
WATCHDOG = "tests/guard/test_watchdog.py::"
FENCING = "tests/guard/test_address_fencing.py::"
OWNER = "tests/guard/test_link_owner.py::"
GATES = "tests/services/test_unit_gates.py::"

_mutant = partial(split_brain, "fencing")

FENCING_MUTANTS = (
    _mutant(
        "the nftables lease of an address drops nothing",
        "nefia/linux/nftables.py",
        "_verdict(_DROP)",
        "_verdict(_ACCEPT)",
        FENCING + "test_the_lease_silences_the_addresses_and_without_it_they_answer",
    ),
    _mutant(
        "a delayed renewal prolongs the nftables lease",
        LEASE,
        "        ticket + nft.not_in_set(_TICKETS) + nft.drop(),\n",
        "",
        KERNEL + "test_the_kernel_refuses_a_renewal_that_is_late",
    ),
    _mutant(
        "the guard does not wait for its ticket",
        LEASE,
        "            if not table.has_element(_TICKETS, ticket):",
        "            if False:",
        KERNEL + "test_packets_that_the_kernel_has_deferred_renew_nothing",
    ),
    _mutant(
        "the ticket's life is not taken off the timeout",
        LEASE,
        " + LATE_MS - _ticket_ms(self._longest_ms)",
        "",
        KERNEL + "test_a_longer_ticket_is_taken_off_the_timeout",
    ),
    _mutant(
        "silencing revives a lease that has ended",
        LEASE,
        "self._cut_short(table, end)\n\n    def make",
        "self._cut_short(table, math.inf)\n\n    def make",
        KERNEL + "test_silencing_revives_no_lease_that_has_expired",
    ),
    _mutant(
        "every lease has the same mark",
        LEASE,
        "os.urandom(4)",
        'b"mark"',
        KERNEL + "test_who_can_renew",
    ),
    _mutant(
        "a lease can be renewed on any interface",
        LEASE,
        "link + nft.compare(nft.UNEQUAL,",
        "link + nft.compare(nft.LESS,",
        KERNEL + "test_who_can_renew",
    ),
    _mutant(
        "a table that still takes renewals counts as intact",
        LEASE,
        "nft.generation() == self._generation and ",
        "",
        KERNEL + "test_the_next_renewal_restores_the_table",
    ),
    _mutant(
        "the guard's loop waits for the kernel's locks",
        "nefia/guard/loop.py",
        "if call.step.lock is None:",
        "if True:",
        LOCKS + "test_commands_end_on_time_and_the_tenure_only_after_the_last_call",
    ),
    _mutant(
        "a tenure is over although a call waits in the kernel",
        "nefia/guard/loop.py",
        "pending = self._calls.runs",
        "pending = frozenset()",
        LOCKS + "test_a_start_that_waits_in_the_kernel_is_undone_when_it_returns",
    ),
    _mutant(
        "a queued step is judged by the lease as it was",
        "nefia/guard/loop.py",
        "boottime() >= self._machine.lease_end:\n            return TOO_LATE",
        "boottime() >= call.not_after:\n            return TOO_LATE",
        LOCKS + "test_a_start_that_queues_for_longer_than_a_lease_loses_no_step",
    ),
    _mutant(
        "the watchdog has no deadline",
        "nefia/guard/loop.py",
        "self._watchdog.set(when)",
        "pass",
        WATCHDOG + "test_the_commands_of_an_unkillable_guard_end_in_time",
    ),
    _mutant(
        "a stuck watchdog counts as working",
        "nefia/guard/watchdog.py",
        "elif self._current.is_stuck():",
        "elif False:",
        WATCHDOG + "test_the_successor_of_a_frozen_watchdog_fences",
    ),
    _mutant(
        "the daemon's sandbox keeps it from fencing",
        "nefia/linux/cgroups.py",
        "if error.errno == errno.EROFS:",
        "if False:",
        WATCHDOG + "test_the_daemon_fences_for_an_unkillable_guard_and_says_what_may_remain",
    ),
    _mutant(
        "a service that may still run is shown as stopped",
        "nefia/services/supervisor.py",
        "if has_remains and each.lingers_since is None:",
        "if False:",
        "tests/node/test_node_services.py::test_a_service_is_stopped_only_once_it_is_gone",
    ),
    _mutant(
        "any service may have a short stop budget",
        "nefia/config/validation/cluster.py",
        "least = MIN_STOP_BUDGET if others else",
        "least = MIN_STOP_BUDGET if len(others) == len(config.services) else",
        "tests/config/test_config_addresses.py",
    ),
    _mutant(
        "a reload adds a service to a short stop budget",
        "nefia/daemon/reload.py",
        "why_restart_needed(config):",
        "why_restart_needed(found):",
        "tests/daemon/test_reload.py"
        "::test_a_service_that_needs_longer_timeouts_waits_for_the_restart",
    ),
    _mutant(
        "a short stop budget does without nftables",
        "nefia/services/fencing_status.py",
        "if detail.lease_in_kernel is not False or",
        "if True or",
        "tests/end_to_end/test_virtual_ips.py::test_a_short_stop_budget_runs_no_address_that_the_kernel_does_not_fence",
    ),
    _mutant(
        "an address has no short lifetime",
        NETLINK,
        "_LIFETIME.pack(address.lifetime if is_v4 else 0, address.lifetime, 0)",
        "_LIFETIME.pack(100 if is_v4 else 0, 100, 0)",
        FENCING + "test_the_lifetime_ends_what_a_flushed_ruleset_revives",
    ),
    _mutant(
        "an address on a renamed interface is not removed",
        SERVICE,
        "self._netlink.request_gone(delete_address(address, exact=True))",
        "self._named_link() and self._netlink.request_gone(delete_address(address, exact=True))",
        FENCING + "test_exactly_what_was_added_is_removed_from_a_renamed_interface",
    ),
    _mutant(
        "a second guard stops the first one's unit",
        "nefia/guard/kinds/systemd.py",
        "if not unit.has_guard():",
        "if True:",
        "tests/services/test_systemd_units.py::test_a_guard_leaves_alone_the_unit_that_another_runs",
    ),
    _mutant(
        "systemd is reloaded only when a drop-in is written",
        "nefia/services/systemd_units.py",
        "if rewritten or self._unread(wanted, shown) - self._reloaded_in_vain:",
        "if rewritten:",
        GATES + "test_a_gate_that_systemd_has_not_read_is_put_in_force",
    ),
    _mutant(
        "a unit that was started without its gate goes on",
        "nefia/services/systemd_units.py",
        "                await self._stop_stray(unit)\n",
        "                pass\n",
        GATES + "test_a_gate_that_systemd_has_not_read_is_put_in_force",
    ),
    _mutant(
        "an old message shows that the guard runs nothing",
        "nefia/services/guard_client/state.py",
        "return seq == self.awaited_seq and ",
        "return ",
        "tests/services/test_guard_state.py",
    ),
    _mutant(
        "the guard does not test its timers",
        "nefia/guard/__main__.py",
        "        verify_timers()\n",
        "",
        "tests/guard/test_frozen_guard.py::test_a_guard_whose_timers_do_not_fire_does_not_start",
    ),
    _mutant(
        "a standby keeps its copy of a virtual IP",
        MONITOR,
        "table.remove(netlink, strays)",
        "pass",
        "tests/end_to_end/test_virtual_ips.py::test_a_standby_loses_its_copies_and_a_renamed_interface_its_addresses",
    ),
    _mutant(
        "an unmarked link with the hub's key stays",
        "nefia/guard/kinds/link_owner.py",
        "keys = (file.private_key, *file.former_keys)",
        "keys = file.former_keys",
        OWNER + "test_an_unmarked_link_with_the_hubs_key_goes",
    ),
    _mutant(
        "a link's mark does not count",
        "nefia/guard/kinds/link_owner.py",
        "if link is None or link.alias == MARK:",
        "if link is None:",
        OWNER + "test_the_mark_outlasts_the_records_and_the_key",
    ),
    _mutant(
        "a link with the tunnel's name is taken for the hub",
        "nefia/guard/kinds/wireguard.py",
        "            if is_foreign:\n",
        "            if False:\n",
        OWNER + "test_a_foreign_tunnel_outlasts_the_clean_up_a_start_and_a_fence",
    ),
)
