"""A former user's old file against each change of name, on real daemons with real WireGuard."""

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
    desk.does("tunnel set loaner-1 --owner Bob")
    desk.fails("tunnel set loaner-1 --owner Carl", "Bob may have a copy")
    desk.fails("tunnel set loaner-1 --unset owner", "Bob may have a copy")
    desk.sees_it_work()
    desk.does("person add Carl")
    desk.does("person assign Carl loaner-1 --end-key")
    desk.does("tunnel rotate loaner-1")
    assert not desk.old_file_works()


def a_leaver_who_is_only_a_label(desk: Desk) -> None:
    desk.does("person add Hanna")
    desk.hands_out("pc-20")
    desk.does("tunnel set pc-20 --owner Hanna")
    desk.fails("person set Hanna --group guests", "pc-20")
    desk.fails("person delete Hanna --yes", "pc-20")
    desk.fails("person remove Hanna", "pc-20")
    desk.sees_it_work()
    desk.does("tunnel disable pc-20")
    desk.does("person delete Hanna --yes")
    desk.fails("tunnel set pc-20 --owner Ivo", "Hanna may have a copy")
    desk.fails("tunnel enable pc-20", "only a label")
    desk.fails("tunnel add pc-21 --owner Hanna", "is suspended")
    assert not desk.old_file_works()


def a_leaver_who_is_only_a_login(desk: Desk) -> None:
    desk.does("person add 'Yara Nix'")
    desk.does("tunnel add pc-30")
    desk.does("tunnel set pc-30 --owner ynix@example.com")
    desk.hands_out("yaras-phone")
    desk.fails("person remove 'Yara Nix'", "pc-30")
    desk.does("tunnel remove pc-30")
    desk.does("person remove 'Yara Nix'")
    desk.sees_it_work()  # It is a machine, whatever its name.


def an_expired_loaner(desk: Desk) -> None:
    desk.hands_out("tim --owner Tim --expires 1s")
    desk.sees_it_expire("tim")
    desk.fails("tunnel set tim --expires 7d --owner Uwe", "Tim may have a copy")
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


def test_no_change_of_name_lets_a_former_users_file_in(site: Site):
    desk = Desk(site)
    a_loaner_whose_file_was_never_used(desk)
    a_leaver_who_is_only_a_label(desk)
    a_leaver_who_is_only_a_login(desk)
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
