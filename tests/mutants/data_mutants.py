"""Mistakes in the rules for the services' data."""

from tests.mutants.mistakes import Mutant

KEEPER = "nefia/services/data/keeper.py"
ACCEPTANCE = "nefia/services/data/acceptance.py"
RECORDS = "nefia/state/cluster/data.py"
TESTS = "tests/node/test_node_data.py"
NUMBER = 32


def _mutant(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    test = test if test.startswith("tests/") else f"{TESTS}::test_{test}"
    return Mutant(NUMBER, f"data: {name}", file, old, new, (test,), simulated=False)


AT_RANDOM = "a_service_starts_only_on_what_it_has_last_written"
DATA_MUTANTS = (
    _mutant(
        "only eligibility keeps a service from its start",
        "nefia/services/supervisor.py",
        "if self._health.data.has_data(each.name):",
        "if False:",
        AT_RANDOM,
    ),
    _mutant(
        "a directory without a record will do",
        KEEPER,
        "            return DataNotAccepted(name, place.path)\n",
        "            return None\n",
        "a_new_service_waits_for_accept_and_the_lead_goes_to_its_holder",
    ),
    _mutant(
        "a copy of the token will do on any node",
        KEEPER,
        'if record.holder not in ("", node_id):',
        "if False:",
        "only_the_other_services_fail_over_and_the_lead_returns",
    ),
    _mutant(
        "the token is not looked for",
        KEEPER,
        "if not await self.disk.has_mark(place, record.token):",
        "if False:",
        AT_RANDOM,
    ),
    _mutant(
        "a recovery keeps the records",
        "nefia/state/machine.py",
        "            data.void_after_recovery(self.service_lease, self.time_ms)\n",
        "",
        "after_a_restore_or_a_recovery_the_service_waits",
    ),
    _mutant(
        "nobody learns who holds the data",
        KEEPER,
        "health.set_data_holder(await self._find_holder())",
        'health.set_data_holder("")',
        "only_the_other_services_fail_over_and_the_lead_returns",
    ),
    _mutant(
        "a node without the share stays eligible",
        KEEPER,
        'return fault.fact() if fault and is_here else ""',
        'return ""',
        "a_share_that_has_just_gone_is_noticed_at_the_start",
    ),
    _mutant(
        "a service goes on with data that was given up",
        "nefia/services/checks/health.py",
        "if self.data.has_data(config.name):",
        "if False:",
        "a_service_does_not_go_on_with_data_that_was_given_up",
    ),
    _mutant(
        "the holder may be switched over and drained",
        "nefia/node/placement/requests.py",
        "if pinned := self._transfers.services().pinned_here():",
        "if pinned := []:",
        "a_switchover_and_a_drain_are_refused",
    ),
    _mutant(
        "the digests are not compared",
        ACCEPTANCE,
        "if await self._disk.digest(path) != original:",
        "if not original:",
        "a_verified_copy_moves_the_service_and_back",
    ),
    _mutant(
        "a service need not be stopped for a move",
        ACCEPTANCE,
        "        self._require_stopped(basis.services)\n",
        "",
        "the_copy_of_a_running_service_is_refused",
    ),
    _mutant(
        "the holder vouches while the service still stops",
        ACCEPTANCE,
        'if may_write and each.state != "stopped":',
        "if False:",
        "a_service_that_is_still_stopping_refuses_the_copy",
    ),
    _mutant(
        "the service may run between the digest and the record",
        ACCEPTANCE,
        "            self._require_basis(record.basis)\n",
        "",
        "a_start_during_the_comparison_refuses_the_copy",
    ),
    _mutant(
        "a holder without its directory vouches",
        ACCEPTANCE,
        "if not (record and is_holder and await self._has_token(path, record)):",
        "if False:",
        "a_holder_that_has_lost_its_disk_neither_starts_nor_vouches",
    ),
    _mutant(
        "an unmounted share is accepted again",
        ACCEPTANCE,
        "elif not await self._has_token(path, record):",
        "elif False:",
        "a_node_without_the_share_is_a_fault_and_is_passed_over",
    ),
    _mutant(
        "a recovery needs no --accept-loss",
        ACCEPTANCE,
        "        if record.is_void:",
        "        if False:",
        "after_a_restore_or_a_recovery_the_service_waits",
    ),
    _mutant(
        "a lost record makes a first accept",
        ACCEPTANCE,
        "if is_declared and epoch_of(node.term) > 0:",
        "if False:",
        "a_backup_without_the_record_makes_no_first_accept",
    ),
    _mutant(
        "a first accept passes over another node's files",
        "nefia/services/data/other_copies.py",
        "if seen.has_other_files:",
        "if False:",
        "a_first_accept_passes_over_no_other_nodes_files",
    ),
    _mutant(
        "data may have two holders",
        ACCEPTANCE,
        "if all(each.is_shared for each in places):",
        "if True:",
        "all_data_has_one_holder",
    ),
    _mutant(
        "a push needs no record",
        "nefia/provisioning/push/sender.py",
        "        require_accepted(self._node(), drafted.places, drafted.local)\n",
        "",
        "tests/node/push/test_data.py",
    ),
    _mutant(
        "a push or a rollback may drop the key",
        "nefia/provisioning/push/requirements.py",
        "layout_of(places), local).items():",
        "{}, {}).items():",
        "tests/node/push/test_data.py",
    ),
    _mutant(
        "a start is not recorded",
        KEEPER,
        "if name not in layout or uses_of(lease).get(name) == {*layout[name]}:",
        "if True:",
        AT_RANDOM,
    ),
    _mutant(
        "a service without a key is not examined",
        KEEPER,
        " or bool(lease.remembered(USES))",
        "",
        AT_RANDOM,
    ),
    _mutant(
        "a renamed service is a new one",
        RECORDS,
        "found[name] = orphans | dict.fromkeys(dropped, name)",
        "found[name] = dict.fromkeys(dropped, name)",
        AT_RANDOM,
    ),
    _mutant(
        "a service counts as removed while another takes its place",
        RECORDS,
        "if all(uses.get(name) == {*paths} for name, paths in layout.items()):",
        "if True:",
        "a_service_that_comes_after_a_removal_is_no_rename",
    ),
    _mutant(
        "a service that has come back still counts as removed",
        RECORDS,
        "for name in sorted(removed - gone)]",
        "for name in ()]",
        "a_service_that_comes_after_a_removal_is_no_rename",
    ),
    _mutant(
        "a new directory need not be a copy",
        ACCEPTANCE,
        "if digests[each] == originals[path]",
        "if digests[each]",
        "a_service_moves_to_a_verified_copy_and_never_back_to_the_old_one",
    ),
    _mutant(
        "a directory that was left stays valid",
        RECORDS,
        "if path in paths and not any(path in each for each in layout.values()):",
        "if False:",
        "a_service_moves_to_a_verified_copy_and_never_back_to_the_old_one",
    ),
    _mutant(
        "a start goes by the volume that a project had at the last reload",
        KEEPER,
        "self._fault(name, afresh=True)",
        "self._fault(name, afresh=False)",
        "a_start_looks_at_the_directory_that_the_service_would_use_now",
    ),
    _mutant(
        "files: may overlap the data",
        "nefia/config/validation/data.py",
        "if _overlap(path, listed):",
        "if False:",
        "tests/config/test_data_keys.py",
    ),
    _mutant(
        "a service runs on through the restart of its provider",
        "nefia/config/service_graph.py",
        "if is_allowed and earlier in sharing[name]:",
        "if False:",
        "tests/node/test_node_dependents.py",
    ),
    _mutant(
        "a provider does not wait for the stop of its dependents",
        "nefia/services/supervisor.py",
        "while self._graph.providers and any(map(is_awaited, self._active)):",
        "while False:",
        "tests/node/test_node_dependents.py",
    ),
)
