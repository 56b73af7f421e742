"""The worker of docs/start/fleet.md, and a real sshd that stands for all of its hosts."""

import os

from ruamel.yaml import YAML

from tests.lab.cluster import new_cluster
from tests.lab.daemon import PATIENT
from tests.lab.hosts import TOOLS, Host, needs
from tests.manual.pages import blocks
from tests.waiting import until

SSHD = "/usr/sbin/sshd"
NEEDS_FLEET = needs(*TOOLS, SSHD, "pgrep")
SSH_CONFIG = """
Host late
    Port 23
Host down
    Port 24
Host gone
    Port 25
Host *
    HostName 127.0.0.1
    IdentityFile {directory}/key
    UserKnownHostsFile /dev/null
    StrictHostKeyChecking no
    LogLevel ERROR
    BatchMode yes
"""


class Fleet:
    def __init__(self, directory, stack, nodes=1, ssh_config=SSH_CONFIG, options=()):
        self.directory = directory
        self.host = stack.enter_context(Host())
        self.host.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", f"{directory}/key")
        self.host.run("mkdir", "/run/sshd")
        self.home = directory / "home"
        self.home.mkdir()
        self.var_tmp = directory / "var-tmp"
        self.var_tmp.mkdir()
        self.host.run("mount", "--bind", str(self.var_tmp), "/var/tmp")
        self.config = directory / "fleet.conf"
        self.config.write_text(ssh_config.format(directory=directory))
        self.listen(22)
        self.cluster = stack.enter_context(new_cluster(directory, nodes, raft=PATIENT)).form()
        self.daemon = self.cluster.wait_leader()
        [page] = [each for each in blocks("docs/start/fleet.md") if "services:" in each.text]
        _, *words = YAML(typ="safe").load(page.text)["services"][0]["run"]
        words[2:2] = ["--time-limit=15s", "--retry-after=200ms", "--lease=5s", *options]
        words[-1] = str(self.config)
        self._words = words
        self.start_worker()

    def start_worker(self, daemon=None):
        self.host.keep(*(daemon or self.daemon).argv(*self._words))

    def listen(self, port):
        key = f"{self.directory}/key"
        options = [f"AuthorizedKeysFile={key}.pub", "StrictModes=no", "ListenAddress=127.0.0.1"]
        options.append(f"SetEnv=HOME={self.home}")
        words = [word for each in options for word in ("-o", each)]
        sshd = self.host.keep(SSHD, "-D", "-f", os.devnull, "-h", key, "-p", str(port), *words)
        until(lambda: self.host.run("ss", "-Hlnt", f"sport = {port}"), "sshd listens")
        return sshd

    def push(self, command, host="", max_attempts=99):
        """By default the command gets a host of its own, on which no earlier one holds it up."""
        line = f"cd {self.directory}; echo >>$NAME.begun; {command}"
        line = line.replace("$NAME", name := os.urandom(4).hex())
        pushed = self.daemon.call(
            "queue_push", queue="fleet", host=host or name, payload=line, max_attempts=max_attempts
        )
        return pushed["task"]["id"], self.directory / f"{name}.begun"

    def task(self, task_id):
        return self.daemon.call("queue_get", id=task_id)["task"]

    def result_of_one_run(self, task_id, begun):
        until(lambda: self.task(task_id)["state"] == "done", "the task is done")
        assert begun.read_text() == "\n"
        return self.task(task_id)["result"]
