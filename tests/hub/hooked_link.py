"""A fake link whose peers a hook can change."""

import pytest
import trio

from tests.hub.fake_tunnel import FakeTools

DUMPED = ("PresharedKey", "Endpoint", "AllowedIPs", "handshake", "rx", "tx", "PersistentKeepalive")


class Link(FakeTools):
    """Behaves like wg. `peers` holds the settings by public key."""

    def __init__(self):
        super().__init__()
        self.peers = {}
        self.private_key = "(none)"

    def set(self, public_key, **values):
        blank = dict(zip(DUMPED, ("(none)",) * 3 + ("0",) * 3 + ("off",), strict=True))
        self.peers.setdefault(public_key, blank).update(values)

    async def run(self, argv, text):
        for section in text.split("[Peer]\n")[1:]:
            values = dict(line.split("=", 1) for line in section.splitlines())
            self.set(values.pop("PublicKey"), **{"AllowedIPs": "(none)"} | values)
        if "persistent-keepalive" in argv:
            for public_key, interval in zip(argv[4::4], argv[6::4], strict=True):
                self.set(public_key, PersistentKeepalive=interval)
        if argv[-1] == "remove":
            for public_key in argv[4::3]:
                del self.peers[public_key]
        lines = ["\t".join([each, *values.values()]) for each, values in self.peers.items()]
        self.dump = "\n".join([f"{self.private_key}\t-\t7\toff", *lines])
        self.dump = self.dump.replace("A" * 43 + "=", "(none)")
        said = await super().run(argv, text)
        if "latest-handshakes" in argv:
            return "".join(f"{each}\t{self.has(each, 'handshake')}\n" for each in self.peers)
        return said

    def has(self, public_key, name):
        return self.peers[public_key][name]


@pytest.fixture
def link():
    return Link()


def with_post_up(inner, hook, line="x"):
    """`hook` stands for the guard running the file's PostUp."""
    path = inner.config.config
    path.write_text(path.read_text().replace("[Interface]\n", f"[Interface]\nPostUp = {line}\n"))

    async def finish():
        await trio.lowlevel.checkpoint()
        hook()

    inner.finish = finish
