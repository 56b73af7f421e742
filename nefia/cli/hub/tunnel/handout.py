"""Makes a client's keys, and hands out its configuration: in a file, on stdout or as a QR code."""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from pathlib import Path

import click
from attrs import field, frozen

from nefia.api.hub import tunnels as api
from nefia.base.errors import DiskFailed, InvalidArgument, OutcomeUnknown
from nefia.cli.output import is_data, line, note, show, show_qr_code, write_data
from nefia.client.admin_client import Answer
from nefia.config.tunnel.client_file import ClientFile, own_addresses
lazy from nefia.tls import tunnel_keys


@frozen
class Handout:
    """The keys of one configuration, and where it goes."""

    public_key: str
    private_key: str = field(repr=False)
    """It is "" if the client has made its own key."""
    preshared_key: str = field(repr=False)
    """It is "" unless a new one was asked for."""
    path: Path | None
    qr: bool

    @classmethod
    def new(
        cls, public_key: str | None, path: Path | None, *, preshared_key: bool, qr: bool
    ) -> Handout:
        """Generate the keys that the options ask for."""
        if qr and public_key is not None:
            raise click.UsageError("--qr needs the private key, so it excludes --public-key.")
        private_key = tunnel_keys.new_private_key() if public_key is None else ""
        return cls(
            tunnel_keys.public_key_of(private_key) if public_key is None else public_key,
            private_key,
            tunnel_keys.new_preshared_key() if preshared_key else "",
            path,
            qr,
        )

    @contextmanager
    def opened(self, again: str) -> Iterator[Callable[[Answer[api.PeerResult], ClientFile], None]]:
        """Open the output before the change is made, and yield the function that writes it.

        `again` is the hint if nothing gets written.
        """
        to_stdout = nullcontext(partial(write_data, end=""))
        try:
            with _new_file(self.path) if self.path else to_stdout as write:
                yield partial(self._deliver, write)
        except OutcomeUnknown as error:
            raise OutcomeUnknown(error.message, changed=error.changed, hint=again) from None
        except OSError as error:
            what = f"the configuration could not be written: {error.strerror}"
            raise DiskFailed(what, changed=True, hint=again) from None
        except KeyboardInterrupt:
            note(f"\nInterrupted. The change may or may not have been made: {again}.")
            raise

    def _deliver(
        self, write: Callable[[str], object], answer: Answer[api.PeerResult], file: ClientFile
    ) -> None:
        note_pitfalls(file)
        text = file.text(answer.result.peer, self.private_key, self.preshared_key)
        if self.path or not (self.qr or is_data()):
            write(text)
        try:
            show(answer.json | {"config": None if self.path else text})
            if self.qr:
                _show_code(text)
            sys.stdout.flush()
        except OSError as error:
            if self.path is None:
                raise
            what = f"the configuration is in {self.path}, but printing failed: {error.strerror}"
            raise DiskFailed(what, changed=True, hint="use that file") from None

    def explain(self, peer: api.Peer) -> None:
        """Say where the private key is, and what may surprise in the configuration."""
        if self.private_key:
            where = self.path or "the output above"
            note(f"Its private key is in {where}. There is no other copy.")
        if not own_addresses(peer):
            note("Its configuration has no Address, since --allowed-ips names no single address.")


def note_pitfalls(file: ClientFile) -> None:
    if file.is_full_tunnel and not file.dns:
        note("Without --dns, the client uses its local name server, outside the tunnel.")
    for warning in file.warnings():
        note(f"warning: {warning}")


@contextmanager
def _new_file(path: Path) -> Iterator[Callable[[str], None]]:
    """Create a file, and yield the function that writes it. Unless that succeeds, none is left."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except OSError as error:
        hint = "name a new file in a directory that exists and that you may write to"
        raise InvalidArgument(f"{path} cannot be created: {error.strerror}", hint=hint) from None
    with os.fdopen(descriptor, "w") as file, ExitStack() as undo:
        undo.callback(path.unlink)

        def write(text: str) -> None:
            file.write(text)
            file.flush()
            os.fsync(descriptor)
            undo.pop_all()

        yield write


def _show_code(text: str) -> None:
    try:
        show_qr_code(text)
    except ValueError:
        note("The configuration is too long for a QR code.")
        line(text)
