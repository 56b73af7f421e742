"""A program that plays idle devices: it makes WireGuard's handshakes for many keys.

A thousand processes of wireguard-go would keep a core busy by themselves. The handshake is that of
the WireGuard paper, section 5.4, without cookies. The program reads one line of JSON, connects each
device, prints a line, and from then on answers the hub's calls. If it is told to, each device also
sends one small packet at an interval, as the background programs of a real laptop do.
"""

import hmac
import json
import os
import resource
import selectors
import socket
import struct
import time
from base64 import b64decode
from contextlib import suppress
from hashlib import blake2s
from itertools import cycle

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

CONSTRUCTION = b"Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s"
IDENTIFIER = b"WireGuard v1 zx2c4 Jason@zx2c4.com"
INITIATION, RESPONSE, TRANSPORT = 1, 2, 4
INITIATION_FIELDS = struct.Struct("<I4s32s48s28s")
RESPONSE_FIELDS = struct.Struct("<I4s4s32s16s")
FIRST_NONCE = bytes(12)
TAI64_EPOCH = 2**62 + 10
REPEAT_SECONDS = 1.0
TICK_SECONDS = 0.05


def public(key: X25519PrivateKey) -> bytes:
    return key.public_key().public_bytes_raw()


def shared(key: X25519PrivateKey, other: bytes) -> bytes:
    return key.exchange(X25519PublicKey.from_public_bytes(other))


class Transcript:
    """Noise's chaining key and hash, for one handshake with this responder."""

    def __init__(self, responder: bytes) -> None:
        self._chain = self._hash = blake2s(CONSTRUCTION).digest()
        self._note(IDENTIFIER)
        self._note(responder)

    def _note(self, data: bytes) -> None:
        self._hash = blake2s(self._hash + data).digest()

    def derive(self, secret: bytes, count: int) -> list[bytes]:
        extracted = hmac.digest(self._chain, secret, "blake2s")
        keys = [b""]
        for number in range(1, count + 1):
            keys.append(hmac.digest(extracted, keys[-1] + bytes([number]), "blake2s"))
        return keys[1:]

    def add_ephemeral(self, key: bytes) -> None:
        [self._chain] = self.derive(key, 1)
        self._note(key)

    def add_secret(self, secret: bytes) -> None:
        self._chain, self._key = self.derive(secret, 2)

    def add_preshared(self, key: bytes) -> None:
        self._chain, noted, self._key = self.derive(key, 3)
        self._note(noted)

    def seal(self, plain: bytes) -> bytes:
        sealed = ChaCha20Poly1305(self._key).encrypt(FIRST_NONCE, plain, self._hash)
        self._note(sealed)
        return sealed

    def open(self, sealed: bytes) -> bytes:
        plain = ChaCha20Poly1305(self._key).decrypt(FIRST_NONCE, sealed, self._hash)
        self._note(sealed)
        return plain


class IdleDevice:
    def __init__(
        self, hub: dict[str, str], private_key: str, preshared: str, port: int, packet: str
    ) -> None:
        self._packet = bytes.fromhex(packet)
        self._hub = b64decode(hub["PublicKey"])
        self._key = X25519PrivateKey.from_private_bytes(b64decode(private_key))
        self._preshared = b64decode(preshared)
        self._static_secret = shared(self._key, self._hub)
        host, hub_port = hub["Endpoint"].split(":")
        self._endpoint = host, int(hub_port)
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.settimeout(REPEAT_SECONDS)
        self.socket.bind(("", port))

    def _send(self, fields: bytes) -> None:
        key = blake2s(b"mac1----" + self._hub).digest()
        macs = blake2s(fields, key=key, digest_size=16).digest() + bytes(16)
        self._transmit(fields + macs)

    def _transmit(self, message: bytes) -> None:
        with suppress(OSError):  # The link is taken away before this program is ended.
            self.socket.sendto(message, self._endpoint)

    def connect(self) -> None:
        while True:
            with suppress(TimeoutError):
                return self._call()

    def _call(self) -> None:
        transcript = Transcript(self._hub)
        ephemeral = X25519PrivateKey.generate()
        transcript.add_ephemeral(public(ephemeral))
        transcript.add_secret(shared(ephemeral, self._hub))
        static = transcript.seal(public(self._key))
        transcript.add_secret(self._static_secret)
        stamp = transcript.seal(struct.pack("!QI", TAI64_EPOCH + int(time.time()), 0))
        index = os.urandom(4)
        self._send(INITIATION_FIELDS.pack(INITIATION, index, public(ephemeral), static, stamp))

        while (message := self.socket.recv(256))[0] != RESPONSE or message[8:12] != index:
            pass  # It belongs to an earlier call.
        _, hubs_index, _, hubs_ephemeral, empty = RESPONSE_FIELDS.unpack_from(message)
        transcript.add_ephemeral(hubs_ephemeral)
        transcript.add_secret(shared(ephemeral, hubs_ephemeral))
        transcript.add_secret(shared(self._key, hubs_ephemeral))
        transcript.add_preshared(self._preshared)
        transcript.open(empty)
        sending, _ = transcript.derive(b"", 2)
        self._begin_session(sending, hubs_index)
        self._send_data(b"")

    def _begin_session(self, sending: bytes, hubs_index: bytes) -> None:
        self._cipher = ChaCha20Poly1305(sending)
        self._hubs_index = hubs_index
        self._counter = 0

    def _send_data(self, packet: bytes) -> None:
        sealed = self._cipher.encrypt(struct.pack("<4xQ", self._counter), packet, None)
        header = struct.pack("<I4sQ", TRANSPORT, self._hubs_index, self._counter)
        self._counter += 1
        self._transmit(header + sealed)

    def send_packet(self) -> None:
        self._send_data(self._packet)

    def answer(self) -> None:
        message = self.socket.recv(256)
        if message[0] != INITIATION:
            return
        _, hubs_index, hubs_ephemeral, static, stamp = INITIATION_FIELDS.unpack_from(message)
        transcript = Transcript(public(self._key))
        transcript.add_ephemeral(hubs_ephemeral)
        transcript.add_secret(shared(self._key, hubs_ephemeral))
        assert transcript.open(static) == self._hub
        transcript.add_secret(self._static_secret)
        transcript.open(stamp)

        ephemeral = X25519PrivateKey.generate()
        transcript.add_ephemeral(public(ephemeral))
        transcript.add_secret(shared(ephemeral, hubs_ephemeral))
        transcript.add_secret(shared(ephemeral, self._hub))
        transcript.add_preshared(self._preshared)
        fields = os.urandom(4), hubs_index, public(ephemeral), transcript.seal(b"")
        self._send(RESPONSE_FIELDS.pack(RESPONSE, *fields))
        _, sending = transcript.derive(b"", 2)
        self._begin_session(sending, hubs_index)


def main() -> None:
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    hub, devices, packet_seconds = json.loads(input())
    selector = selectors.DefaultSelector()
    for each in devices:
        device = IdleDevice(hub, *each)
        device.connect()
        selector.register(device.socket, selectors.EVENT_READ, device)
    print("connected", flush=True)
    in_turn = cycle([each.data for each in selector.get_map().values()])
    due = time.monotonic()
    while True:
        for called, _ in selector.select(TICK_SECONDS if packet_seconds else None):
            called.data.answer()
        while packet_seconds and due <= time.monotonic():
            next(in_turn).send_packet()
            due += packet_seconds / len(devices)


if __name__ == "__main__":
    main()
