"""Mistakes in asking the provider again, which keep a leaver in, lock staff out or leak a token."""

from __future__ import annotations

from tests.mutants.mistakes import Mutant

ROUNDS = "nefia/hub/actions/rechecks.py"
VERDICT = "nefia/hub/people/verdict.py"
TOKENS = "nefia/hub/people/tokens.py"
CLIENT = "nefia/portal/openid.py"
CASES = "tests/grants/test_rechecks.py"
ANSWERS = "tests/portal/test_refresh.py"
PROPERTY = "tests/grants/test_entitlement.py::test_access_follows_a_provider_that_is_asked_again"


def _mutant(name: str, file: str, old: str, new: str, test: str = CASES) -> Mutant:
    return Mutant(22, f"recheck: {name}", file, old, new, (test,), simulated=False)


RECHECK_MUTANTS = (
    _mutant("nobody is suspended", ROUNDS, "await self._provider.refuse(who)", "pass", PROPERTY),
    _mutant("an outage suspends", VERDICT, "not is_refusal", "False", PROPERTY),
    _mutant("many have no grace", VERDICT, " or are_many", "", PROPERTY),
    _mutant("a lost token has no grace", ROUNDS, "spent=token.rotates", "spent=False", PROPERTY),
    _mutant("empty answers have no grace", ROUNDS, "if is_empty and", "if False and"),
    _mutant("a grace never ends", VERDICT, " and grace_left_ms > 0", ""),
    _mutant("each refusal restarts the grace", ROUNDS, "token.refused_ms or ", ""),
    _mutant("the next token is dropped", ROUNDS, "answer.refresh_token or token", "token"),
    _mutant("a timeout loses no token", ROUNDS, 'answer.outcome != "lost"', "True"),
    _mutant("nobody is asked twice", ROUNDS, " or round_.asks_twice()", ""),
    _mutant("leavers add up", ROUNDS, "self._node.machine.tunnels.person(who).is_refused", "False"),
    _mutant(
        "a refusal outlasts a sign-in",
        ROUNDS,
        "round:\n            round_.unjudged.pop(who, None)",
        "round:",
    ),
    _mutant("an answer outlasts a sign-in", ROUNDS, "round_.waiting[0] == who", "False"),
    _mutant("an answer counts twice", ROUNDS, "request.answer.number == self._questions", "True"),
    _mutant("a sign-in ends the checks", ROUNDS, "else tokens.get(who)", "else None"),
    _mutant("another issuer gets tokens", ROUNDS, "request.issuer != openid.issuer", "False"),
    _mutant("admin.sock gets tokens", "nefia/api/rechecks.py", "portal = True", "portal = False"),
    _mutant("another client gets tokens", TOKENS, "self._client_id, ", ""),
    _mutant("a new issuer gets tokens", TOKENS, "self._issuer, ", ""),
    _mutant("one refusal suffices", ROUNDS, "_in_order(self.refused) + ", ""),
    _mutant("a restore spends tokens", "nefia/state/records/secrets.py", "_PRESENT", "_SAVED"),
    _mutant("any error refuses", CLIENT, "error.code in TOKEN_REFUSALS", "error.code", ANSWERS),
    _mutant("another's claims count", CLIENT, 'claims["sub"] != subject', "False", ANSWERS),
)
