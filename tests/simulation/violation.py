"""How a checker reports that a property does not hold."""


class Violation(Exception):
    """A safety or liveness property was violated."""


def require(holds: bool, promise: str) -> None:
    if not holds:
        raise Violation(promise)
