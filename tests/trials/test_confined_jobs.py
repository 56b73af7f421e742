"""What jobs commonly do either works under the shipped units, or fails at once.

docs/guides/command-services.md has the table. Each job runs as a command does: as root, as `shop`,
and as `mailer`, who is in the group postdrop and declares its home.
"""

from pathlib import Path

import pytest

from tests.lab.machines.images import scratch, with_packages
from tests.lab.machines.nspawn import nspawn
from tests.lab.procedures import YAML, form_cluster, own_config, status_of
from tests.lab.site import Site
from tests.trials.programs.steps import set_services
from tests.waiting import at_leisure

PACKAGES = "at bsd-mailx cron git gnupg openssh-client postfix rsync sqlite3 sudo"
INSTALL = f"""set -e
printf '#!/bin/sh\\nexit 101' > /usr/sbin/policy-rc.d && chmod +x /usr/sbin/policy-rc.d
echo postfix postfix/main_mailer_type select Local only | debconf-set-selections
echo postfix postfix/mailname string localhost | debconf-set-selections
export DEBIAN_FRONTEND=noninteractive
apt-get install --yes --no-install-recommends {PACKAGES}
apt-get install --yes --no-install-recommends --download-only exim4-daemon-light
rm /usr/sbin/policy-rc.d
"""
PREPARE = """set -e
useradd --system --create-home --home-dir /var/lib/shop shop
useradd --system --create-home --home-dir /var/lib/mailer --groups postdrop mailer
mkdir /mnt/nas && mount -t tmpfs nas /mnt/nas
for user in root shop mailer; do install -d -o $user /mnt/nas/$user; done
"""
"""The share is mounted after the guard has started."""
SERVICES = """services:
  - {name: root, kind: command, run: [/usr/local/bin/run-jobs], accept_local_data: [/mnt/nas/root]}
  - name: shop
    kind: command
    run: [/usr/local/bin/run-jobs]
    user: shop
    accept_local_data: [/mnt/nas/shop]
  - name: mailer
    kind: command
    run: [/usr/local/bin/run-jobs]
    user: mailer
    accept_local_data: [/mnt/nas/mailer, /var/lib/mailer]
"""
RUNNER = """#!/bin/sh
cd /mnt/nas/$USER
for job in /opt/jobs/*; do
    timeout 40 sh -e $job > ${job##*/}.said 2>&1
    echo $? > ${job##*/}.code
done
touch done
exec sleep infinity
"""
HANGS = 124
USERS = {"root", "shop", "mailer"}
NOBODY = set()
JOBS = {
    "mail": ("echo hello | mail -s from-$USER root", {"root", "mailer"}),
    "logger": ("logger hello", USERS),
    "scratch": ("mktemp; touch /dev/shm/$USER; flock /run/lock/$USER true", USERS),
    "processes": ("python3 -c 'import multiprocessing as m; m.Pool(1).map(abs, [1])'", USERS),
    "copies": ("tar czf a.tgz /etc/cron.d; tar xzf a.tgz; rsync -a /etc/cron.d/ copy/", USERS),
    "git": ("git init -q r; cd r; git config a.b c; touch a; git add a", USERS),
    "sqlite": ("sqlite3 db 'create table if not exists a(b); vacuum'", USERS),
    "git-home": ("git config --global a.b c", {"mailer"}),
    "gpg-home": ("echo a | gpg --batch --passphrase x -c > out", {"mailer"}),
    "gpg": ("mkdir -pm700 g; echo a | gpg --homedir g --batch --passphrase x -c > out", USERS),
    "undeclared": ("touch /srv/other", NOBODY),
    "system": ("touch /usr/other", NOBODY),
    "sudo": ("sudo -n -u nobody true", {"root"}),
    "runuser": ("/usr/sbin/runuser -u nobody -- true", {"root"}),
    "ping": ("ping -c1 127.0.0.1", {"root"}),
    "systemctl": ("systemctl --no-ask-password try-restart cron", {"root"}),
    "crontab": ("echo '0 0 * * * true' | crontab -", NOBODY),
    "at": ("echo true | at now + 1 day", NOBODY),
    "setgid": ("mkdir -p d; chmod g+s d", NOBODY),
    "namespace": ("unshare --user true", NOBODY),
    "mount": ("mount -t tmpfs other /srv", NOBODY),
}
"""Each script, with the users for whom it works."""


@pytest.fixture(scope="module")
def machine(debian, image, timeouts):
    with_tools = Path(f"{with_packages(debian, 'jobs', INSTALL)}:{image}")
    with scratch() as directory, Site(directory, nspawn(with_tools), count=1) as site:
        [machine] = site.machines
        machine.write(YAML, own_config(machine, timeouts))
        form_cluster(machine)
        machine.type(PREPARE)
        machine.write("usr/local/bin/run-jobs", RUNNER)
        for name, (script, _) in JOBS.items():
            machine.write(f"opt/jobs/{name}", script)
        reload_with(machine, SERVICES)
        await_jobs(machine)
        yield machine


def reload_with(machine, services):
    set_services(machine, services)
    machine.type("systemctl reload nefia")


def await_jobs(machine):
    all_done = " && ".join(f"test -e /mnt/nas/{user}/done" for user in USERS)
    at_leisure(lambda: machine.succeeds(all_done), "the jobs have run", 240)


def code_of(machine, user, job):
    return int(machine.type(f"cd /mnt/nas/{user}; cat {job}.said {job}.code").split()[-1])


@pytest.mark.parametrize("job", JOBS)
def test_a_job_works_or_fails_at_once(machine, job):
    codes = {user: code_of(machine, user, job) for user in sorted(USERS)}
    assert HANGS not in codes.values()
    assert {user for user, code in codes.items() if code == 0} == JOBS[job][1]


def test_postfix_delivers_the_mail_or_names_the_remedy(machine):
    for user in ("root", "mailer"):
        has_arrived = f"grep -rq 'Subject: from-{user}' /var/mail"
        at_leisure(lambda it=has_arrived: machine.succeeds(it), f"the mail of {user} has arrived")
    assert "group postdrop" in machine.type("cat /mnt/nas/shop/mail.said")


def test_exim_takes_roots_mail_and_refuses_the_others_at_once(machine):
    install = "apt-get install -qq --no-install-recommends exim4-daemon-light"
    machine.type(f"DEBIAN_FRONTEND=noninteractive {install} > /dev/null")
    machine.type("find /opt/jobs /var/mail /mnt/nas -type f -not -path /opt/jobs/mail -delete")
    machine.type("systemctl restart nefia")
    await_jobs(machine)

    codes = {user: code_of(machine, user, "mail") for user in sorted(USERS)}
    assert HANGS not in codes.values()
    assert [user for user, code in codes.items() if code == 0] == ["root"]
    machine.type("mailq; exim4 -qff; grep -rq 'Subject: from-root' /var/mail")


def test_a_hook_that_goes_on_after_its_mount_has_failed(machine):
    machine.write("usr/local/bin/promote", "#!/bin/sh\nmount -t tmpfs data $1\necho promoted\n")
    hook = "services: [{name: data, kind: hook, on_promote: [/usr/local/bin/promote, %s]}]\n"

    def errors():
        return [each["error"] or "" for each in status_of(machine)["services"]]

    reload_with(machine, hook % "/srv")
    at_leisure(lambda: any("volumes.md" in each for each in errors()), "it has failed")

    reload_with(machine, hook % "/mnt/nas")
    at_leisure(machine.runs_services, "a volume that is mounted already does no harm")
