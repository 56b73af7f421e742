"""A former user's old file against each change of hands, on real daemons with real WireGuard."""

import json
import shlex

import pytest

from tests.lab.remotes import Remotes
from tests.lab.site import Site
from tests.lab.tunnels import needs_wireguard, reaches
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, pytest.mark.release, needs_wireguard]


class Desk:
    """Runs the commands, while the former user keeps one old file up on their own machine."""

    def __init__(self, site: Site) -> None:
        self.office = Remotes(site).form()

    def does(self, command: str) -> str:
        done = self.office.follower().cli(*shlex.split(command))
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr

    def fails(self, command: str, because: str) -> None:
        done = self.office.follower().cli(*shlex.split(command))
        assert done.returncode == 1, done.stdout + done.stderr
        assert because in " ".join(done.stderr.split())

    def hands_out(self, device: str) -> None:
        file = self.office.laptop_file
        file.unlink(missing_ok=True)
        self.does(f"tunnel add {device} --output {file}")

    def old_file_works(self, seconds: float = 1) -> bool:
        """Each try makes a new handshake, so that no timer of WireGuard hides an open door."""
        laptop = self.office.laptop
        laptop.run("wg-quick", "up", str(self.office.laptop_file))
        try:
            return reaches(laptop, seconds=seconds)
        finally:
            laptop.run("wg-quick", "down", str(self.office.laptop_file))

    def sees_it_work(self) -> None:
        until(self.old_file_works, "the old file reaches the hub")

    def sees_it_expire(self, device: str) -> None:
        def has_expired() -> bool:
            shown = json.loads(self.office.tunnel("show", device, "-o", "json"))
            return shown["peer"]["state"] == "expired"

        until(has_expired, f"{device} has expired")
        until(lambda: not self.old_file_works(), "the old file is shut out")


def a_loaner_whose_file_was_never_used(desk: Desk) -> None:
    desk.hands_out("loaner-1")
    desk.fails("tunnel set loaner-1 --owner Bob", "--keep-key")
    desk.does("tunnel set loaner-1 --owner Bob --keep-key")
    desk.fails("tunnel set loaner-1 --owner Carl", "--end-key")
    desk.fails("tunnel set loaner-1 --owner Carl --keep-key", "nefia person merge")
    desk.sees_it_work()
    desk.does("tunnel set loaner-1 --owner Carl --end-key")
    desk.does("tunnel rotate loaner-1")
    assert not desk.old_file_works()


def one_human_with_two_entries(desk: Desk) -> None:
    desk.hands_out("pc-20 --owner Hanni")
    desk.does("person add Johanna")
    desk.does("person merge Hanni Johanna --yes")
    desk.sees_it_work()
    desk.does("person remove Johanna")
    desk.fails("tunnel add pc-21 --owner Hanni", "is known already")
    assert not desk.old_file_works()


def a_machine_that_is_named_like_a_leaver(desk: Desk) -> None:
    desk.does("person add 'Yara Nix'")
    desk.hands_out("yaras-phone")
    desk.does("person remove 'Yara Nix'")
    desk.sees_it_work()


def an_expired_loaner(desk: Desk) -> None:
    desk.hands_out("tim --owner Tim --expires 1s")
    desk.sees_it_expire("tim")
    desk.fails("tunnel set tim --owner Uwe --keep-key", "--end-key")
    assert not desk.old_file_works()
    desk.does("tunnel set tim --expires 7d")  # Tim stays longer.
    desk.sees_it_work()


def an_expired_guest(desk: Desk) -> None:
    desk.does("person add Xaver")
    desk.hands_out("pc-40")
    desk.does("person assign Xaver pc-40 --keep-key")
    desk.does("person set Xaver --expires 1s")
    desk.sees_it_expire("pc-40")
    desk.fails("person rename Xaver Yvonne", "Xaver may have a copy")
    assert "last day has passed" in " ".join(desk.does("tunnel set pc-40 --expires 7d").split())
    assert not desk.old_file_works()
    desk.does("person set Xaver --expires 7d")  # Xaver stays longer.
    desk.sees_it_work()
    desk.does("person remove Xaver")
    assert not desk.old_file_works()


def test_no_change_of_hands_lets_a_former_users_file_in(site: Site):
    desk = Desk(site)
    a_loaner_whose_file_was_never_used(desk)
    one_human_with_two_entries(desk)
    a_machine_that_is_named_like_a_leaver(desk)
    an_expired_loaner(desk)
    an_expired_guest(desk)


def test_the_manuals_devices_stop_when_their_person_leaves(site: Site):
    desk = Desk(site)
    desk.does("person add Bert")
    for who, whose in {"anna@example.org": "--owner", "Bert": "--person"}.items():
        desk.hands_out(f"laptop {whose} {who} --group staff")
        desk.sees_it_work()
        desk.does(f"person remove {who}")
        assert not desk.old_file_works()
