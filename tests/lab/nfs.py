"""The kernel's own NFS server on a host of the lab, and its clients. It needs Debian's kernel."""

import signal
import time
from contextlib import ExitStack
from pathlib import Path

from tests.lab.hosts import Host
from tests.opened import Opened
from tests.waiting import LIMIT_SECONDS

EXPORT = "/run/export"
SERVE = f"""
modprobe --all nfsd nfsv3 nfsv4
# A delegation to a client that is cut off would hold the next one up for 90 s.
sysctl -qw fs.leases-enable=0
mount -t tmpfs tmpfs /var/lib/nfs
mkdir /var/lib/nfs/v4recovery
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
mount --mkdir -t tmpfs -o mode=755 tmpfs {EXPORT}
mkdir {EXPORT}/nas {EXPORT}/other
mount -t nfsd nfsd /proc/fs/nfsd
mkdir /run/rpcbind
rpcbind
exportfs -o rw,sync,no_root_squash,no_subtree_check,fsid=0 '*:{EXPORT}'
rpc.mountd
rpc.nfsd --lease-time 10 --grace-time 10 4
"""


class NfsServer(Opened):
    """It exports the directories `nas` and `other`. Close it after its clients' hosts."""

    def __init__(self, host: Host, address: str) -> None:
        self.host = host
        self.address = address
        self.files = Path(f"/proc/{host.pid}/root{EXPORT}")
        """What it exports, as seen from the test."""

    def open(self, stack: ExitStack) -> None:
        stack.callback(self.host.run, "rpc.nfsd", "0", check=False)
        self.host.shell(SERVE)

    def mount(
        self, client: Host, point: str, options: str = "vers=4.2", directory: str = "nas"
    ) -> None:
        server = f"[{self.address}]" if ":" in self.address else self.address
        path = f"{EXPORT}/{directory}" if "vers=3" in options else f"/{directory}"
        mount = f"mount --mkdir -t nfs -o hard,{options} {server}:{path} {point}"
        # NFSv4 tells its clients apart by their host names.
        client.run("unshare", "--uts", "sh", "-ec", f"hostname client-{client.pid}; {mount}")


def let_go(client: Host) -> None:
    """End all processes of a host, and open its gate. Its end would otherwise wait for ever.

    A fence whose sync waits behind its own gate dies only once that sync has failed.
    """
    give_up_at = time.monotonic() + LIMIT_SECONDS
    client.signal_all(signal.SIGSTOP)
    client.signal_all(signal.SIGKILL)
    client.run("nft", "flush", "ruleset")
    while "nefia_shares" in client.run("nft", "list", "tables"):
        client.run("timeout", "1", "umount", "-acf", "-t", "nfs,nfs4", check=False)
        assert time.monotonic() < give_up_at, "the gate stays"
