"""uvicorn, `npm start` and nginx go through all steps, and stop as they do under systemd."""

import pytest

from tests.trials.programs.image import VENV
from tests.trials.programs.servers import FINISHED, SLOW_SECONDS, Server, try_out

BEHIND_THE_VIRTUAL_IP = """services:
  - {name: vip, kind: address, address: 192.0.2.10/24}
"""

UVICORN = Server(
    name="api",
    port=8000,
    services=f"""{BEHIND_THE_VIRTUAL_IP}
  - name: api
    kind: command
    run: [{VENV}/bin/uvicorn, "main:app", --host, 0.0.0.0, --workers, "2"]
    directory: /srv/api
    user: www-data
""",
    own_unit=f"""[Service]
ExecStart={VENV}/bin/uvicorn main:app --host 0.0.0.0 --workers 2
WorkingDirectory=/srv/api
User=www-data
""",
    files={
        "/srv/api/main.py": f"""
import asyncio

from fastapi import FastAPI
from fastapi.responses import StreamingResponse

app = FastAPI()


async def parts():
    yield "begun "
    await asyncio.sleep({SLOW_SECONDS})
    yield "{FINISHED}"


@app.get("/slow")
async def slow():
    return StreamingResponse(parts())
"""
    },
    farewell="Application shutdown complete",
)

NPM = Server(
    name="node",
    port=3000,
    services=f"""{BEHIND_THE_VIRTUAL_IP}
  - name: node
    kind: command
    run: [npm, start]
    directory: /srv/node
    user: www-data
""",
    own_unit="[Service]\nExecStart=npm start\nWorkingDirectory=/srv/node\nUser=www-data\n",
    files={
        "/srv/node/package.json": '{"scripts": {"start": "node server.js"}}',
        "/srv/node/server.js": f"""
const app = require("express")();
app.get("/slow", (request, response) => {{
  response.write("begun ");
  setTimeout(() => response.end("{FINISHED}"), {SLOW_SECONDS * 1000});
}});
app.use((request, response) => {{
  console.log(request.url);
  response.sendStatus(404);
}});
const server = app.listen(3000);
process.on("SIGTERM", () => server.close(() => console.log("HTTP server closed")));
""",
    },
    farewell="HTTP server closed",
)

NGINX_FILES = {
    "/etc/nginx/nginx.conf": """
user www-data;
worker_processes 2;
pid /run/nginx.pid;
error_log stderr notice;
events {}
http {
    server {
        listen 80;
        root /var/www/html;
        limit_rate 10k;
    }
}
""",
    "/var/www/html/slow": "." * 10_240 * SLOW_SECONDS + FINISHED,
}
AS_IN_DEBIAN = """[Service]
Type=forking
PIDFile=/run/nginx.pid
ExecStart=/usr/sbin/nginx
ExecStop=/sbin/start-stop-daemon --stop --retry QUIT/5 --pidfile /run/nginx.pid
KillMode=mixed
"""
NGINX_COMMAND = Server(
    name="nginx",
    port=80,
    services=f"""{BEHIND_THE_VIRTUAL_IP}
  - name: nginx
    kind: command
    run: [nginx, -g, "daemon off;"]
    stop_signal: QUIT
    accept_local_data: [/var/lib/nginx]
""",
    own_unit=AS_IN_DEBIAN,
    files=NGINX_FILES,
    farewell="exited with code 0",
)
NGINX_UNIT = Server(
    name="web",
    port=80,
    services=f"""{BEHIND_THE_VIRTUAL_IP}
  - name: web
    kind: systemd
    accept_local_data: []
    unit: nginx.service
""",
    unit="nginx.service",
    own_unit=AS_IN_DEBIAN,
    files=NGINX_FILES,
    farewell="exited with code 0",
)
SERVERS = {"uvicorn": UVICORN, "npm": NPM, "nginx_command": NGINX_COMMAND, "nginx_unit": NGINX_UNIT}


@pytest.mark.parametrize("server", SERVERS.values(), ids=SERVERS)
def test_a_server_goes_through_all_steps(site, outside, server):
    try_out(site, outside, server)
