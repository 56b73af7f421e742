"""The result of `nefia tunnel test`. Scripts read its fields and the names of its steps."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple, Self

from msgspec import Struct

OK = "ok"
FAILED = "failed"
NOT_TESTED = "not tested"

STEPS = ("hub", "device", "handshake", "router", "dns", "connect", "mtu")
"""Every report has all of these, in this order."""


class Target(NamedTuple):
    """The HOST[:PORT] of the command."""

    host: str
    port: int | None


class Step(Struct, frozen=True):
    step: str
    result: str
    detail: str
    remedy: str = ""
    """What to do about a failure, or how to have the step tested."""


class Report(Struct, frozen=True, kw_only=True):
    service: str
    device: str | None
    result: str
    """FAILED if a step has failed, or else OK if at least the handshake was tested."""
    failed_step: str | None
    """The first step that has failed."""
    steps: tuple[Step, ...]
    warnings: tuple[str, ...]
    """The leader's warnings, which may name the cause of a failure, or one that the test misses."""

    @classmethod
    def of(
        cls,
        service: str,
        device: str,
        steps: Iterable[Step],
        why_no_more: str,
        warnings: Iterable[str] = (),
    ) -> Self:
        """`why_no_more` is the detail of each step that `steps` lacks."""
        by_name = {name: Step(name, NOT_TESTED, why_no_more) for name in STEPS}
        by_name |= {each.step: each for each in steps}
        failed = next((name for name, each in by_name.items() if each.result == FAILED), None)
        return cls(
            service=service,
            device=device or None,
            result=FAILED if failed else by_name["handshake"].result,
            failed_step=failed,
            steps=tuple(by_name.values()),
            warnings=tuple(warnings),
        )

    @classmethod
    def not_tested(cls, service: str, device: str, why: str) -> Self:
        return cls.of(service, device, (), sentence(why))

    def summary(self) -> list[str]:
        """Return the lines with which another command ends."""
        path = f"A client's path through {self.service}"
        if self.result == NOT_TESTED:
            return [f"{path} was not tested. {self.steps[STEPS.index('handshake')].detail}"]
        return [f"{path}, by nefia tunnel test:", *(f"  {each}" for each in self.lines())]

    def lines(self) -> Iterator[str]:
        name_width = max(map(len, STEPS))
        result_width = len(NOT_TESTED)
        said = ""
        for each in self.steps:
            result = each.result.upper() if each.result == FAILED else each.result
            detail = "" if each.detail == said else each.detail
            said = each.detail
            yield f"{each.step:{name_width}}  {result:{result_width}}  {detail}".rstrip()
            if each.remedy:
                yield f"{'':{name_width}}  {'':{result_width}}  {each.remedy}"
        for warning in self.warnings:
            yield f"The leader warns: {warning}"


def sentence(clause: str) -> str:
    """End a clause. It may begin with a name, so its first letter stays."""
    return clause if clause.endswith(".") else f"{clause}."
