"""Orders for the guard's state machine, and its answers."""

from nefia.base.commitment import SECRET_BYTES
from nefia.guard.effects import SendToDaemon
from nefia.guard.ipc import FromGuard
from nefia.guard.lifecycle import ServiceSpec
from nefia.guard.plan import Plan
from nefia.guard.state_machine import TenureMachine

APP = Plan(main=("app",))
SECRET = b"s" * SECRET_BYTES


def said(machine: TenureMachine) -> list[FromGuard]:
    return [effect.message for effect in machine.take() if isinstance(effect, SendToDaemon)]


def order(name: str = "app", plan: Plan = APP) -> ServiceSpec:
    environment = {"NEFIA_ROLE": "leader"}
    return ServiceSpec(
        name, plan, environment, start_timeout=5.0, stop_timeout=5.0, clean_up_timeout=5.0
    )
