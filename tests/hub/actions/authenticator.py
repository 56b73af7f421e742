"""A browser with one passkey, written from WebAuthn's formats."""

import json
import os
from hashlib import sha256

from nefia.tls.openssl import ec, hashes  # This must load OpenSSL before fido2 does.

# isort: split
from fido2 import cbor
from fido2.utils import websafe_encode

from tests.hub.actions.office import PORTAL, Visitor

PRESENT, VERIFIED, HAS_CREDENTIAL = 0x01, 0x04, 0x40


class Authenticator:
    def __init__(self, office=None, count=0):
        self.office, self.count = office, count
        self.id, self.key = os.urandom(32), ec.generate_private_key(ec.SECP256R1())

    def answer(self, options, flags=PRESENT | VERIFIED, host="", **client):
        """Answer a challenge. The other arguments make the answer wrong."""
        options = json.loads(options)
        is_new = "user" in options
        kind = "webauthn.create" if is_new else "webauthn.get"
        usual = {"type": kind, "challenge": options["challenge"], "origin": PORTAL.url}
        client_data = json.dumps(usual | client).encode()
        self.count += bool(self.count)
        host = host or (options["rp"]["id"] if is_new else options["rpId"])
        data = sha256(host.encode()).digest() + bytes([flags | HAS_CREDENTIAL * is_new])
        data += self.count.to_bytes(4)
        if is_new:
            point = self.key.public_key().public_numbers()
            key = {1: 2, 3: -7, -1: 1, -2: point.x.to_bytes(32), -3: point.y.to_bytes(32)}
            data += bytes(16) + len(self.id).to_bytes(2) + self.id + cbor.encode(key)
            attestation = {"fmt": "none", "attStmt": {}, "authData": data}
            parts = {"attestationObject": cbor.encode(attestation)}
        else:
            signed = self.key.sign(data + sha256(client_data).digest(), ec.ECDSA(hashes.SHA256()))
            parts = {"authenticatorData": data, "signature": signed}
        parts["clientDataJSON"] = client_data
        response = {name: websafe_encode(value) for name, value in parts.items()}
        own = websafe_encode(self.id)
        return json.dumps({"id": own, "rawId": own, "type": "public-key", "response": response})

    async def prepare(self, secret="", **wrong):
        challenge = await self.office.ask("portal_challenge", secret=secret)
        return self.answer(challenge["options"], **wrong)

    async def send(self, answer, secret=""):
        done = await self.office.ask("portal_use_passkey", answer=answer, secret=secret)
        return Visitor(self.office, done["secret"])

    async def sign_in(self, secret="", **wrong):
        return await self.send(await self.prepare(secret, **wrong), secret)
