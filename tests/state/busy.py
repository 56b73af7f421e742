"""A state machine with sessions and tasks in each of their states."""

from nefia.state import commands
from nefia.state.commands import AckTask, CancelTask
from tests.state.state_driver import Driver
from tests.state.words import Words


def busy() -> Driver:
    """A driver whose machine holds something of every kind."""
    driver = Driver.of(Words)
    for number in range(20):
        driver.open(
            id=f"{number * 7919:016x}", host=f"host-{number % 3}", labels={"n": f"{number}"}
        )
        driver.push(
            b"%d" % number,
            request_id=f"request-{number}",
            queue="ab"[number % 2],
            priority=number % 3,
            delay_ms=(number % 4) * 100,
            key=f"key-{number}",
        )
    for claimed in driver.claims(limit=4):
        driver.do(AckTask(claimed.id, claimed.token, b"1"), f"ack-{claimed.id}")
    driver.claims(limit=2)
    driver.do(CancelTask("8"))
    driver.do(CancelTask("99"), "refused")
    driver.do(commands.RecordEvent("elected", "node-1", 1, "", "", 0))
    driver.do(commands.AcquireTenure(1))
    for key in "ba":
        driver.do(commands.Remember("wg0", key, "192.0.2.7:51820"))
    driver.do(commands.ApplicationCommand("words", b"a"))
    driver.do(commands.AddTunnelPeer("wg0", "laptop", "A" * 43 + "=", ("10.77.0.2/32",)))
    return driver
