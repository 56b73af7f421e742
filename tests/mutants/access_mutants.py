"""Mistakes that let a peer reach more than the access rules allow."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant

SERVICE = "nefia/services/tunnel/service.py"
ENFORCER = "nefia/services/tunnel/access/enforcer.py"


def _mutant(name: str, file: str, old: str, new: str, test: str) -> Mutant:
    tests = (f"tests/services/test_access_order.py::test_{test}",)
    return Mutant(29, f"access: {name}", file, old, new, tests, simulated=False)


_ORDER = "rules_come_before_the_link_and_a_group_before_its_key"

ACCESS_MUTANTS = (
    _mutant("the link comes before the rules", SERVICE, "await self._restrict()", "pass", _ORDER),
    _mutant(
        "a key comes before its group", ENFORCER, "await self.apply(meanwhile)", "pass", _ORDER
    ),
    _mutant(
        "a key is added although nftables refuses",
        ENFORCER,
        "raise OSError(self._error)",
        "pass",
        "a_failed_change_adds_no_key_but_removes_one",
    ),
)
