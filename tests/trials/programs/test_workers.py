"""Celery, RQ and Huey with `finishes_jobs`: as commands, behind a shell, and as units."""

import pytest
from attrs import evolve

from tests.trials.programs.image import VENV
from tests.trials.programs.machines import REDIS
from tests.trials.programs.steps import Deployment, install
from tests.trials.programs.workers import SHORT_TIMEOUT, WORK, Queue, Worker, command, try_out

URL = f"redis://{REDIS}"


def as_unit(worker, unit, service, **changes):
    text = f"[Service]\nUser=www-data\nWorkingDirectory=/srv/shop\n{SHORT_TIMEOUT}\n{service}"
    files = {f"/etc/systemd/system/{unit.replace('@1', '@')}": text}
    files |= changes.pop("files", worker.files)
    template, is_instance, _ = unit.partition("@")
    group = f"system-{template}.slice/{unit}" if is_instance else unit
    return evolve(
        worker,
        keys=f"kind: systemd, accept_local_data: [], unit: '{unit}'",
        unit=group,
        files=files,
        **changes,
    )


def behind_shell(worker, line):
    return evolve(worker, keys=command(f"[sh, -c, 'cd /srv/shop && {line}']"))


CELERY_WORKER = "celery -A shop worker --concurrency 1 --loglevel INFO"
CELERY = Worker(
    shop=f"""
from celery import Celery
app = Celery("shop", broker="{URL}")
job = app.task(work, name="job")
""",
    push="shop.job.delay(name)",
    keys=command(str(CELERY_WORKER.split()), directory="/srv/shop"),
    greeting="ready.",
    farewell="Warm shutdown",
)
CELERY_MULTI = as_unit(
    CELERY,
    "celery-multi.service",
    """Type=forking
EnvironmentFile=/etc/conf.d/celery
RuntimeDirectory=celery
LogsDirectory=celery
ExecStart=/bin/sh -c '${CELERY_BIN} -A shop multi start ${CELERYD_NODES} \\
    --pidfile=${CELERYD_PID_FILE} --logfile=${CELERYD_LOG_FILE} --loglevel=INFO --concurrency=1'
ExecStop=/bin/sh -c '${CELERY_BIN} multi stopwait ${CELERYD_NODES} --pidfile=${CELERYD_PID_FILE}'
Restart=always
""",
    files={
        "/etc/conf.d/celery": f"""CELERYD_NODES="w1 w2"
CELERY_BIN="{VENV}/bin/celery"
CELERYD_PID_FILE="/run/celery/%n.pid"
CELERYD_LOG_FILE="/var/log/celery/%n%I.log"
"""
    },
    greeting="Starting nodes",
    farewell="Stopping nodes",
    has_main_process=False,
)

RQ_WORKER = "rq worker -c settings"
RQ_SETTINGS = f"""
from redis.client import PubSubWorkerThread

REDIS_URL = "{URL}"
PubSubWorkerThread.stop = lambda self: self._running.clear()
"""
"""RQ 3.1 unsubscribes before it stops its listening thread, for which redis-py 8 then waits. That
race now and then delays RQ's own exit by a minute, so the last line takes the wait out."""
RQ = Worker(
    shop="import rq\n",
    push=f"shop.rq.Queue(connection=shop.redis.Redis('{REDIS}')).enqueue(shop.work, name)",
    keys=command(str(RQ_WORKER.split()), directory="/srv/shop"),
    files={"/srv/shop/settings.py": RQ_SETTINGS},
    greeting="Listening on default",
    farewell="arm shut down requested",
)

HUEY_WORKER = "huey_consumer shop.huey --worker-type process"
HUEY = Worker(
    shop=f"""
from huey import RedisHuey
huey = RedisHuey(host="{REDIS}")
job = huey.task()(work)
""",
    push="shop.job(name)",
    keys=command(str(HUEY_WORKER.split()), directory="/srv/shop", stop_signal="INT"),
    greeting="Huey consumer started",
    farewell="Shutting down gracefully",
)

SENDS_STOPPING = evolve(
    RQ,
    shop=f"""{RQ.shop}
import socket

def notify(state):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.sendto(state, os.environ["NOTIFY_SOCKET"])

class Notifying(rq.Worker):
    def bootstrap(self, *arguments, **keywords):
        super().bootstrap(*arguments, **keywords)
        notify(b"READY=1")

    def request_stop(self, *arguments):
        notify(b"STOPPING=1")
        super().request_stop(*arguments)
""",
)
"""RQ, made to report its stop to systemd as Sidekiq does."""

WORKERS = {
    "celery_command": CELERY,
    "celery_shell": behind_shell(CELERY, CELERY_WORKER),
    "celery_unit": CELERY_MULTI,
    "rq_command": RQ,
    "rq_shell": behind_shell(RQ, RQ_WORKER),
    "rq_unit": as_unit(
        RQ,
        "rqworker@1.service",
        f"ExecStart={VENV}/bin/{RQ_WORKER}\nExecStop=/bin/kill -s TERM $MAINPID\nRestart=always\n",
    ),
    "notifying_unit": as_unit(
        SENDS_STOPPING,
        "notifying.service",
        f"Type=notify\nExecStart={VENV}/bin/{RQ_WORKER} --worker-class shop.Notifying\n",
    ),
    "huey_command": HUEY,
    "huey_unit": as_unit(
        HUEY, "huey.service", f"ExecStart={VENV}/bin/{HUEY_WORKER}\nKillSignal=SIGINT\n"
    ),
}


@pytest.mark.parametrize("name", WORKERS)
def test_a_worker_finishes_its_job_once_and_then_moves(site, outside, name):
    try_out(site, outside, WORKERS[name])


SCHEDULE = """
from celery.signals import before_task_publish

app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": 0.5}}

@app.task(name="tick")
def tick():
    pass

@before_task_publish.connect
def note_tick(**_):
    redis.Redis.from_url(app.conf.broker_url).set("ticks-from", os.environ["NEFIA_NODE_ID"])
"""
BEAT = "celery -A shop beat --loglevel INFO --schedule /tmp/celerybeat-schedule"


def test_celery_beat_schedules_on_one_machine(site, outside):
    beat = f"  - {{name: beat, {command(str(BEAT.split()), directory='/srv/shop')}}}\n"
    install(site, {"/srv/shop/shop.py": WORK + CELERY.shop + SCHEDULE})
    queue = Queue(outside, CELERY)

    def ticks(machine):
        return queue.redis("getdel ticks-from").strip() == machine.node_id

    with Deployment(site, CELERY.services + beat, "beat", works=ticks) as deployment:
        deployment.crash()
        with deployment.switchover():
            pass
        assert deployment.last_lines(500).count("beat: Starting") == 3
        deployment.power_loss()
