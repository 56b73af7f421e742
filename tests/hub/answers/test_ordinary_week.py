"""An ordinary week of an office sends no alert.

The week was written without reading the detectors, and its habits and figures are estimates of how
offices behave. If it raises an alert, keep the habit that causes it.
"""

from collections.abc import Iterator
from random import Random
from typing import NamedTuple

import pytest

from tests.hub.answers.simulated_office import DAY, HOUR, MINUTE, Device, Host, Office, time

pytestmark = pytest.mark.release

WEEK = 7 * DAY
WORKDAYS = range(0, 5 * DAY, DAY)
WEEKEND = (5 * DAY, 6 * DAY)
SSH, HTTPS, SMB, IMAPS, RDP, UPDATE_SHARING, PRINTING, METRICS, AGENT = (
    22, 443, 445, 993, 3389, 7680, 9100, 9182, 10051,
)  # fmt: skip
WINDOWS, MACOS, LINUX = 21, 75, 127
"""For how many seconds each system tries to connect."""

Span = tuple[float, float]


class Company(NamedTuple):
    people: int
    seed: int
    full_tunnel: bool
    has_monitoring: bool
    """Without it, there are nights in which no device is awake."""
    always_on: str = ""
    """Where one more device is connected all week: "office", "home", or nowhere."""


SMALL = Company(people=5, seed=1, full_tunnel=False, has_monitoring=False)
LARGER = Company(people=24, seed=2, full_tunnel=True, has_monitoring=True)


class Week:
    """The hosts, and all that happens to them or to everybody at once."""

    def __init__(self, company: Company) -> None:
        self.company = company
        self.random = Random(company.seed)
        self.office = office = Office(full_tunnel=company.full_tunnel)
        self.mail, self.chat, self.files, self.wiki, self.staging, self.printer, self.retired = map(
            office.host, ("mail", "chat", "files", "wiki", "staging", "printer", "retired server")
        )
        self.intranet = [self.wiki, self.staging, office.host("tickets"), office.host("accounts")]
        sites = 40 if company.full_tunnel else 0
        self.internet = [office.host(f"site {n}", on_internet=True) for n in range(sites)]
        self.dead_sites = self.internet[-2:]
        self.meetings = [*self._plan_meetings()]
        self._plan_hosts()
        self.people = [Person(self, number) for number in range(company.people)]
        for person in self.people:
            person.plan_week()
        if company.has_monitoring:
            self._plan_monitoring()
        if company.always_on:
            device = office.device("always on")
            if company.always_on == "office":
                device.enter_office()
            office.at(0, device.connect)
        office.at(time("Tue 14:20"), office.restart_nodes_in_turn)
        office.at(time("Fri 02:30"), office.restart_nodes_in_turn)

    def times(self, start: float, end: float, mean_pause: float) -> Iterator[float]:
        while (start := start + self.random.expovariate(1 / mean_pause)) < end:
            yield start

    def _plan_meetings(self) -> Iterator[tuple[Span, float]]:
        """Yield each meeting, with the share of people who close their lids for it."""
        for day in WORKDAYS:
            yield (day + 9.5 * HOUR, day + 9.75 * HOUR), 0.4
            start = day + self.random.choice((11, 14, 15, 16)) * HOUR
            yield (start, start + self.random.choice((30, 45, 60)) * MINUTE), 0.35
        yield (time("Mon 11:00"), time("Mon 11:50")), 1  # All hands.
        yield (time("Thu 12:00"), time("Thu 13:30")), 1  # Everybody goes out for lunch.
        yield (time("Fri 16:00"), time("Fri 23:00")), 0.9  # Drinks.

    def _switch_off(self, host: Host, start: float, end: float) -> None:
        self.office.at(start, host.switch_off)
        self.office.at(end, host.switch_on)

    def _plan_hosts(self) -> None:
        for host in (self.retired, *self.dead_sites):
            host.switch_off()
        self.files.block(METRICS)
        self.wiki.block(SSH)
        for day in WORKDAYS:
            morning = day + DAY if day + DAY in WORKDAYS else WEEK
            self._switch_off(self.staging, day + 19 * HOUR, morning + 7 * HOUR)
            self._switch_off(self.printer, day + 17.5 * HOUR, morning + 8.5 * HOUR)
        self._switch_off(self.staging, time("Tue 10:15"), time("Tue 11:05"))  # A bad deployment.
        self._switch_off(self.wiki, time("Wed 12:15"), time("Wed 12:40"))  # An upgrade.
        self._switch_off(self.files, time("Sat 09:00"), time("Sat 15:00"))  # New disks.
        servers = (self.mail, self.chat, self.files, self.office.name_server, *self.intranet)
        for host in servers:  # Each reboots after its updates.
            start = time("Sun 03:00") + self.random.uniform(0, HOUR)
            if host is not self.staging:
                self._switch_off(host, start, start + self.random.uniform(40, 120))

    def _plan_monitoring(self) -> None:
        """A rented server checks the office through the VPN, and scans its ports once a week."""
        at, monitor = self.office.at, self.office.device("monitoring server")
        checks = [(host, HTTPS) for host in (self.mail, self.chat, *self.intranet)]
        checks += [(self.files, METRICS), (self.wiki, SSH), (self.retired, HTTPS)]
        at(0, monitor.connect)
        for host, port in checks:
            for when in range(self.random.randrange(1, 120), WEEK, 120):
                at(when, monitor.visit, host, port, gives_up_after=10)
        when = time("Wed 22:00")
        for host in (self.files, self.printer, self.retired, *self.intranet):
            for port in range(1, 101):
                host.block(port)
                at(when := when + 0.2, monitor.visit, host, port, gives_up_after=2)


class Person:
    """One person's laptop, phone and desktop."""

    def __init__(self, week: Week, number: int) -> None:
        self.week = week
        self.random = random = week.random
        self.at = week.office.at
        self.laptop = week.office.device(f"laptop {number}", keepalive=0 if number % 4 == 3 else 25)
        self.phone: Device | None = None
        if number % 5 in (1, 3):
            self.phone = week.office.device(f"phone {number}", keepalive=random.choice((0, 25)))
        self.desktop = week.office.host(f"desktop {number}") if number % 3 == 0 else None
        if self.desktop:
            self.desktop.block(UPDATE_SHARING)
        self.system = random.choices((WINDOWS, MACOS, LINUX), (6, 3, 1))[0]
        self.commutes_by_train = number % 5 == 2
        self.has_stale_agent = number % 4 == 0
        self.usual_start = random.gauss(8.6, 0.6) * HOUR

    def plan_week(self) -> None:
        random = self.random
        for day in WORKDAYS:
            if random.random() > 0.08:
                self._plan_workday(day)
        for day in WEEKEND:
            if random.random() < 0.25:
                start = day + random.uniform(9, 21) * HOUR
                self._use_laptop(start, start + random.uniform(10, 90) * MINUTE)
        if self.desktop:
            self._plan_desktop(self.desktop)
        if self.phone:
            for day in range(0, WEEK, DAY):
                self._carry_phone(self.phone, day)

    def _plan_workday(self, day: int) -> None:
        random = self.random
        start = day + self.usual_start + random.gauss(0, 12 * MINUTE)
        end = start + random.gauss(8.6, 0.5) * HOUR
        if self.commutes_by_train:
            self._ride_train(start - 50 * MINUTE, start - 10 * MINUTE)
        self.at(start, self.laptop.roam)
        for leaves, returns in sorted(self._breaks(day)):
            if start < leaves < end:
                self._use_laptop(start, leaves)
            if leaves < end:
                start = max(start, returns)
        if start < end:
            self._use_laptop(start, end)

        evening = random.random()
        if evening < 0.15:
            start = max(end + HOUR, day + random.uniform(20, 22.5) * HOUR)
            self.at(start, self.laptop.roam)
            self._use_laptop(start, start + random.uniform(15, 100) * MINUTE)
        elif evening < 0.25:  # The lid stays open all night.
            self._leave_laptop_on(end + 1, day + DAY + 5 * HOUR)

    def _breaks(self, day: int) -> Iterator[Span]:
        random = self.random
        if random.random() < 0.7:
            lunch = day + random.gauss(12.2, 0.25) * HOUR
            yield lunch, lunch + random.uniform(30, 60) * MINUTE
        for (start, end), share in self.week.meetings:
            if day <= start < day + DAY and random.random() < share:
                yield start - random.uniform(0, 90), end + random.uniform(0, 60)

    def _ride_train(self, start: float, end: float) -> None:
        """The laptop's network comes and goes, with a new address each time."""
        while start < end:
            tunnel = min(end, start + self.random.uniform(1, 10) * MINUTE)
            self.at(start, self.laptop.roam)
            self._use_laptop(start, tunnel)
            start = tunnel + self.random.uniform(10, 180)

    def _visit(self, when: float, host: Host, port: int = HTTPS, connections: int = 1) -> None:
        self.at(when, self.laptop.visit, host, port, connections, gives_up_after=self.system)

    def _leave_laptop_on(self, start: float, end: float) -> None:
        """This is what its programs do by themselves."""
        week, random = self.week, self.random
        self.at(start, self.laptop.connect)
        self.at(end, self.laptop.sleep)
        for _ in range(random.randint(3, 8)):
            self.at(start + random.uniform(0.1, 4), self.laptop.look_up)
        for host, port in ((week.mail, IMAPS), (week.chat, HTTPS), (week.files, SMB)):
            self._visit(start + random.uniform(1, 8), host, port)
        for when in week.times(start, end, 10 * MINUTE):
            self.at(when, self.laptop.look_up)
            self._visit(when + 0.1, week.mail, IMAPS)
        tab = random.choice(week.intranet)
        for when in range(int(start) + 5, int(end), 5 * MINUTE):
            self._visit(when, tab)
        if self.has_stale_agent:
            for when in range(int(start) + 2, int(end), 2 * MINUTE):
                self._visit(when, week.retired, AGENT)
        if self.system == WINDOWS:
            self._visit(start + 3, week.retired, SMB)  # A drive that is still mapped.
            peers = [each.desktop for each in week.people if each.desktop]
            for when in week.times(start, end, 2 * HOUR):
                for peer in random.sample(peers, min(4, len(peers))):
                    self._visit(when, peer, UPDATE_SHARING)
            for when in week.times(start, end, 30 * MINUTE):
                self._visit(when, week.printer, PRINTING)

    def _use_laptop(self, start: float, end: float) -> None:
        week, random = self.week, self.random
        self._leave_laptop_on(start, end)
        for when in week.times(start, end, 6 * MINUTE):
            self._browse(when, random.choice(week.intranet))
        if week.internet:
            for when in week.times(start, end, 5 * MINUTE):
                for site in random.sample(week.internet, 3):  # A page, its images and a tracker.
                    self.at(when, self.laptop.look_up)
                    self._visit(when + 0.1, site)
        for when in week.times(start, end, 90 * MINUTE):  # A call, or a large file.
            self.at(when, self.laptop.work, random.uniform(2, 30) * MINUTE)
        for when in week.times(start, end, 4 * HOUR):  # From the dock to Wi-Fi.
            self.at(when, self.laptop.roam)
        for when in week.times(start, end, 12 * HOUR):
            self._mistype(when)
        if self.desktop:
            self._open_desktop(self.desktop, start + random.uniform(15, 120), end)

    def _browse(self, when: float, host: Host) -> None:
        self.at(when, self.laptop.look_up)
        self._insist(when + 0.1, host, HTTPS, connections=self.random.randint(1, 6))

    def _insist(self, when: float, host: Host, port: int, connections: int = 1) -> None:
        """Connect, and try some more times while the host does not answer."""
        pauses = [self.random.uniform(10, 90) for _ in range(self.random.randint(2, 6))]

        def attempt() -> None:
            now = self.week.office.now
            self._visit(now, host, port, connections)
            if pauses and not host.answers(port):
                self.at(now + pauses.pop(), attempt)

        self.at(when, attempt)

    def _mistype(self, when: float) -> None:
        """The name belongs to a domain with dead servers. A browser asks for A, AAAA and HTTPS."""
        for reload in range(self.random.randint(1, 3)):
            for _ in range(3):
                self.at(when + 20 * reload, self.laptop.look_up, forwarder_is_silent=True)

    def _open_desktop(self, desktop: Host, start: float, end: float) -> None:
        def work() -> None:
            if desktop.answers(RDP):
                self.laptop.work(min(end - start, 2 * HOUR))

        if start < end:
            self._insist(start, desktop, RDP)
            self.at(start + 1, work)

    def _plan_desktop(self, desktop: Host) -> None:
        """It is off on some nights and on the weekend, until a colleague switches it on."""
        for day in WORKDAYS:
            if self.random.random() < 0.4:
                self.at(day, desktop.switch_off)
            self.at(day + self.random.uniform(9, 10.5) * HOUR, desktop.switch_on)
        self.at(time("Fri 18:00"), desktop.switch_off)

    def _carry_phone(self, phone: Device, day: int) -> None:
        week, random = self.week, self.random
        start, end = day + random.uniform(6, 8) * HOUR, day + random.uniform(22, 23.9) * HOUR
        self.at(start, phone.connect)
        self.at(end, phone.sleep)
        for when in week.times(start, end, 3 * HOUR):
            self.at(when, phone.roam)
        for when in week.times(start, end - 20 * MINUTE, 5 * HOUR):  # No signal.
            self.at(when, phone.sleep)
            self.at(when + random.uniform(1, 20) * MINUTE, phone.connect)
        for when in week.times(start, end, 20 * MINUTE):
            host = random.choice((week.mail, week.chat, *week.internet[::8]))
            self.at(when, phone.look_up)
            self.at(when + 0.1, phone.visit, host, gives_up_after=60)


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("company", [SMALL, LARGER], ids=["small", "larger"])
@pytest.mark.parametrize("always_on", ["", "office", "home"])
def test_an_ordinary_week_sends_no_alert(company: Company, always_on: str) -> None:
    assert Week(company._replace(always_on=always_on)).office.run(until=WEEK) == []


@pytest.mark.parametrize("company", [SMALL, LARGER], ids=["small", "larger"])
def test_a_device_in_the_office_hides_no_outage_in_that_week(company: Company) -> None:
    office = Week(company._replace(always_on="office")).office
    assert office.run(until=time("Mon 10:15")) == []

    office.lacks_port_forwarding = True
    [alert] = office.run(until=time("Mon 10:45"))
    assert alert.code == "tunnel_remote_devices_silent"
    assert alert.at <= time("Mon 10:20")


@pytest.mark.parametrize(
    ("company", "fault", "code"),
    [
        (SMALL, "is_cut_off", "tunnel_devices_silent"),
        (LARGER, "is_cut_off", "tunnel_devices_silent"),
        (SMALL, "blocks_new_connections", "tunnel_network_silent"),
        (LARGER, "blocks_new_connections", "tunnel_network_silent"),
    ],
    ids=["small-cut-off", "larger-cut-off", "small-firewall", "larger-firewall"],
)
def test_a_real_outage_in_that_week_alerts(company: Company, fault: str, code: str) -> None:
    office = Week(company).office
    assert office.run(until=time("Mon 10:15")) == []

    setattr(office, fault, True)
    assert [alert.code for alert in office.run(until=time("Mon 10:45"))] == [code]
