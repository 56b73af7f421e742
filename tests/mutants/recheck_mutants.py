"""Mistakes in asking the provider again, which keep a leaver in or leak a token."""

from tests.mutants.mistakes import Mutant

ROUNDS = "nefia/hub/actions/rechecks.py"
VERDICT = "nefia/hub/people/verdict.py"
TOKENS = "nefia/hub/people/tokens.py"
MOVES = "nefia/state/tunnels/moves.py"
CLIENT = "nefia/portal/openid.py"
CASES = "tests/hub/actions/test_rechecks.py"
DEADLINE_CASES = "tests/hub/actions/test_deadlines.py"
LOSS_CASES = "tests/hub/actions/test_losses.py"
MOVE_CASES = "tests/hub/actions/test_moves.py"
ANSWERS = "tests/portal/test_refresh.py"
PROPERTY = (
    "tests/hub/actions/test_entitlement.py::test_access_follows_a_provider_that_is_asked_again"
)


def _mutant(name: str, file: str, old: str, new: str, test: str = CASES) -> Mutant:
    return Mutant(22, f"recheck: {name}", file, old, new, (test,), simulated=False)


RECHECK_MUTANTS = (
    _mutant(
        "nobody is suspended",
        ROUNDS,
        "await self._provider.apply_loss(who, loss)",
        "pass",
        PROPERTY,
    ),
    _mutant(
        "a leaver signs in as somebody new",
        "nefia/hub/actions/portal.py",
        "            self._refuse_possible_leaver(who)\n",
        "",
        MOVE_CASES,
    ),
    _mutant("a grace never ends", VERDICT, " and grace_left_ms > 0", ""),
    _mutant("each refusal restarts the grace", ROUNDS, "token.refused_ms or ", ""),
    _mutant("a sign-in ends the checks", ROUNDS, "else tokens.get(who)", "else None"),
    _mutant("another issuer gets tokens", ROUNDS, "request.issuer != openid.issuer", "False"),
    _mutant(
        "admin.sock gets tokens", "nefia/api/hub/rechecks.py", "portal = True", "portal = False"
    ),
    _mutant("another client gets tokens", TOKENS, "self._client_id, ", ""),
    _mutant("a new issuer gets tokens", TOKENS, "self._issuer, ", ""),
    _mutant(
        "nobody gets a deadline",
        ROUNDS,
        "await self._deadlines.start(unchecked)",
        "pass",
        DEADLINE_CASES,
    ),
    _mutant(
        "no deadline passes",
        ROUNDS,
        "self._deadlines.has_passed(who, openid)",
        "False",
        DEADLINE_CASES,
    ),
    _mutant(
        "devices stay endless",
        ROUNDS,
        "await start_lifetimes(self._gate, openid)",
        "",
        DEADLINE_CASES,
    ),
    _mutant(
        "a held loss keeps the role",
        ROUNDS,
        "await self._provider.apply_to_sign_ins(who, loss)\n            round_",
        "round_",
        LOSS_CASES,
    ),
    _mutant("a sign-in extends a grace", ROUNDS, ", refused_ms=old.refused_ms", "", LOSS_CASES),
    _mutant("a move lifts a suspension", MOVES, "old.is_suspended or there", "there", MOVE_CASES),
    _mutant(
        "a rollback undoes a move", MOVES, "is_suspended=True, has_moved", "has_moved", MOVE_CASES
    ),
    _mutant("another's claims count", CLIENT, 'claims["sub"] != subject', "False", ANSWERS),
)
