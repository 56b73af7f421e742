"""The service of `nefia dev -- COMMAND`. It becomes that command, as the user's shell would run it.

A service gets few variables from its daemon, and those of nefia.yaml would be stored and masked.
So this script reads the command and the user's variables from the memory of `nefia dev`, through
the link that is its argument. That link appears once the whole cluster runs.

It runs as a file of its own, and imports only the standard library.
"""

import json
import os
import signal
import sys
import time

WAIT_SECONDS = 120.0
POLL_SECONDS = 0.05
PREFIX = "NEFIA_"


def main(link: str) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not os.path.exists(link):
        if time.monotonic() > deadline:
            sys.exit("This service runs only under nefia dev -- COMMAND.")
        time.sleep(POLL_SECONDS)
    with open(link, "rb") as file:
        given = json.load(file)

    of_user = {name: it for name, it in given["environment"].items() if not name.startswith(PREFIX)}
    of_nefia = {name: it for name, it in os.environ.items() if name.startswith(PREFIX)}
    # On a server, `nefia.Client()` and `nefia` find the daemon at the default place.
    of_nefia["NEFIA_STATE_DIR"] = os.path.dirname(of_nefia["NEFIA_OWN_SOCKET"])
    environment = {"PYTHONUNBUFFERED": "1"} | of_user | of_nefia

    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and exec keeps that.
        signal.signal(number, signal.SIG_DFL)
    command = given["command"]
    try:
        os.chdir(given["directory"])
        os.execvpe(command[0], command, environment)
    except OSError as error:
        sys.exit(f"{command[0]} cannot be run in {given['directory']}: {error.strerror}")


if __name__ == "__main__":
    main(sys.argv[1])
