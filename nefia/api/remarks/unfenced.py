"""The faults about work of a service that runs outside its fence."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Fault, MachineFault

IN_COMMAND_LINE = "in its command line"
_OR_ELSE = (
    "To restart a unit only where it runs, write `systemctl try-restart`. If two copies do no "
    "harm, add this fault's code to `ignore_warnings`"
)


class ContainersNotFenced(Fault, tag="containers_not_fenced"):
    """A command, hook, check or `exec` starts containers, which nefia cannot stop.

    They belong to Docker or Podman, so killing the service's processes leaves them running.
    """

    headline = "the containers of {service} are not fenced"
    step = (
        "run them as `kind: compose`, or add `accept_unfenced: true` if two copies do no harm. "
        "Look for leftovers with `docker ps` on each node"
    )
    service: Public[str]
    key: Public[str]
    """Such as `run`, `on_promote` or `check`."""
    place: Public[str] = IN_COMMAND_LINE
    """The script and the number of the line, if a script does it."""

    says = (
        "{key} of {service} starts containers {place}. They are not fenced, so after a switchover "
        "or a failover they may run on two nodes"
    )


class UnitNotFenced(Fault, tag="unit_not_fenced"):
    """A command, hook, check or `exec` starts a systemd unit, which nefia does not fence."""

    headline = "the unit that {service} starts is not fenced"
    step = (
        "list it as `kind: systemd`, or add `accept_unfenced: true` if it ends by itself or two "
        "copies do no harm. To restart a unit only where it runs, write `systemctl try-restart`"
    )
    service: Public[str]
    key: Public[str]
    """Such as `run`, `on_promote` or `check`."""
    place: Public[str] = IN_COMMAND_LINE
    """The script and the number of the line, if a script does it."""

    says = (
        "{key} of {service} starts a systemd unit {place}. It is not fenced, so after a switchover "
        "or a failover it may run on two nodes"
    )


class AddressNotRemoved(Fault, tag="address_not_removed"):
    """A hook adds an IP address, and has no `on_demote` that could remove it."""

    headline = "two nodes may hold the address that {service} adds"
    step = (
        "use `kind: address`, or add an `on_demote` that takes the address away. Look for "
        "leftovers with `ip address` on each node"
    )
    service: Public[str]
    place: Public[str] = IN_COMMAND_LINE
    """The script and the number of the line, if a script does it."""

    says = (
        "on_promote of {service} adds an IP address {place}. Nothing removes it, so after a "
        "switchover two nodes hold it"
    )


class ScriptLeavesFence(MachineFault, tag="script_leaves_fence"):
    """A command's script runs systemd-run, whose program nefia cannot stop."""

    says = "{service} runs systemd-run {place}, so that program may run on two nodes at once"
    headline = "{service} may run on two nodes"
    step = (
        "write a unit for it, and use `kind: systemd`. If it leaves nothing running, give the "
        "service `accept_unfenced: true`"
    )
    service: Public[str]
    place: Public[str]
    """The script and the number of the line."""


class UnitLeavesFence(MachineFault, tag="unit_leaves_fence"):
    """A unit in `services:` starts containers or another unit, which outlast the unit's cgroup."""

    headline = "{unit} may run on two nodes"
    step = (
        "run containers as `kind: compose` or as a Quadlet, and list any other unit as a service "
        f"of its own. {_OR_ELSE}"
    )
    subject_fields = ("unit", "key")
    unit: Public[str]
    key: Public[str]
    """Such as `ExecStart` or `OnFailure`."""
    what: Public[str]
    """`containers` or `another unit`."""
    place: Public[str] = IN_COMMAND_LINE
    """The script and the number of the line, if a script does it."""

    says = (
        "{key}= of {unit} starts {what} {place}. That work is outside the fence, so after a "
        "switchover or a failover it may run on two nodes"
    )

    def chosen_step(self) -> str:
        if self.key.startswith("Exec"):
            return self.step
        cure = "give the units in `{key}=` `Type=oneshot`, and let them leave nothing running"
        return f"{cure}. {_OR_ELSE}"


class CommandIsAlsoUnit(MachineFault, tag="command_is_also_unit"):
    """An enabled or running unit has the same program and arguments as a command."""

    headline = "{service} also runs as {unit}, on any node"
    step = (
        "run `systemctl disable --now {unit:sh}` on each node, or make that unit the service, with "
        "`kind: systemd`"
    )
    subject_fields = ("service", "unit")
    service: Public[str]
    unit: Public[str]

    says = "{unit} runs the same command as {service}, whether or not this node leads"
