"""The web service of `nefia dev`, which answers every request with the name of its node.

    python3 web_service.py PORT

It knows nothing about the cluster: nefia starts it on the leader and stops it when that node loses
leadership. `nefia dev` runs a copy of this file, so it may import only the standard library. It
avoids `http.server`, whose import would be a large part of the failover time.
"""

import os
import socketserver
import sys

MAX_LINE_BYTES = 65_536

BODY = f"Hello from {os.environ.get('NEFIA_NODE_ID')}\n"
RESPONSE = (
    "HTTP/1.1 200 OK\r\n"
    "Content-Type: text/plain\r\n"
    f"Content-Length: {len(BODY)}\r\n"
    "Refresh: 1\r\n"  # A browser reloads the page each second.
    f"\r\n{BODY}"
).encode()


class Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        try:
            while line := self.rfile.readline(MAX_LINE_BYTES):
                if not line.strip():  # An empty line ends the headers of a request.
                    self.wfile.write(RESPONSE)
        except ConnectionError:
            pass


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True  # The next leader takes the port at once.
    daemon_threads = True


if __name__ == "__main__":
    Server(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
