"""A web server whose version and behaviour are in a file beside it. It is copied into each build.

python small_service.py serve|migrate PORT JOURNAL

Each start and each migration adds a line to the journal, which all servers share.
"""

import os
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import TCPServer

MIGRATE_SECONDS = 2
DIES_SECONDS = 4


def note(journal: str, event: str) -> None:
    with open(journal, "a") as file:
        file.write(f"{event}\n")


def migrate(behaviour: str, code: str, journal: str) -> None:
    note(journal, f"migrating {code}")
    time.sleep(MIGRATE_SECONDS)
    if behaviour == "unmigratable":
        sys.exit("relation orders does not exist")
    note(journal, f"migrated {code}")


def serve(behaviour: str, code: str, port: int) -> None:
    class Page(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response_only(500 if behaviour == "errs" else 200)
            self.end_headers()
            self.wfile.write(code.encode())

    if behaviour == "exits":
        sys.exit("No module named stripe")
    if behaviour == "hangs":
        threading.Event().wait()
    if behaviour == "dies":
        threading.Timer(DIES_SECONDS, os._exit, [1]).start()
    TCPServer.allow_reuse_address = True
    TCPServer(("", port), Page).serve_forever()


def main(command: str, port: str, journal: str) -> None:
    behaviour, _, code = Path(__file__).with_name("version").read_text().partition(" ")
    if command == "migrate":
        migrate(behaviour, code, journal)
    else:
        note(journal, f"starting {code}")
        serve(behaviour, code, int(port))


if __name__ == "__main__":
    main(*sys.argv[1:])
