"""The faults about services that can write data of which nefia does not know."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import MachineFault


class CannotConfine(MachineFault, tag="cannot_confine"):
    """This machine has no Landlock, so a command can write data that it has not declared."""

    headline = "{service} cannot be confined"
    step = (
        "enable Landlock (docs/guides/command-services.md#where-a-command-can-write). To do "
        "without, make sure that each command declares all its data, and add this code to "
        "`ignore_warnings`"
    )
    says = (
        "this machine cannot keep {service} from writing data that a failover would leave behind, "
        "since {reason}"
    )
    service: Public[str]
    reason: Public[str]
    """Why Landlock cannot be used."""


class HomeNotDeclared(MachineFault, tag="home_not_declared"):
    """The home of a command's user is in a place that every command can write, such as
    `/var/cache`, and in none of the command's keys for data."""

    headline = "{service} can store data in a home that a failover leaves behind"
    step = (
        "name {home} in the service's `data` or `shared_data` (docs/guides/data.md), or in "
        "`accept_local_data` if all that is stored there may be lost. Or give the user a home "
        "below `/var/lib`, which is not writable"
    )
    says = (
        "{service} can write to {home}, the home of {user}, and a failover would leave a key or a "
        "database there behind"
    )
    service: Public[str]
    user: Public[str]
    home: Public[str]


class DataIsNoDirectory(MachineFault, tag="data_is_no_directory"):
    """A command's `accept_local_data` names a file, so the command could not start."""

    headline = "accept_local_data of {service} names a file"
    step = "name the directory that has the file"
    says = "{path} in accept_local_data of {service} is a file, and not a directory"
    service: Public[str]
    path: str
