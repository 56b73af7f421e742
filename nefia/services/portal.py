"""The daemon's side of the portal, which the guard runs as a command.

The process reports that it serves, and then that it still does, as a unit does to systemd. A
connection to its port would prove neither: another program may have the port, and the kernel
accepts connections for a process that hangs.
"""

import math
import os
import secrets
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from hashlib import sha256
from pathlib import Path

import msgspec
import trio
from attrs import evolve
from msgspec.structs import replace

from nefia.api.hub.acme import MAX_ERROR_CHARACTERS, AcmeState
from nefia.api.remarks.portal import (
    PortalCertificateExpires,
    PortalCertificateNotRenewed,
    PortalHasNoCertificate,
    PortalOverloaded,
    PortalSilent,
)
from nefia.api.services import ServiceDetail
from nefia.base.errors import NefiaError, ServiceFailed
from nefia.base.race import first
from nefia.base.streams import peer_uid
from nefia.base.system import module_command
from nefia.base.text import format_second, printable
from nefia.config.schema.portal import (
    OVERLOADED_PULSE,
    PULSE_SECONDS,
    SOCKET_NAME,
    Launch,
    PortalConfig,
)
from nefia.config.schema.services import CommandConfig
from nefia.config.service_files import files_in_keys
from nefia.guard.commands import find_account
from nefia.guard.ipc import Start
from nefia.guard.kinds.factory import to_section
from nefia.services.certificate_expiry import ends_soon
from nefia.services.guarded.external_service import ExternalService, GuardLink
lazy from nefia.config.parsing.portal_files import Certificate

STOP_SECONDS = 0.2
"""The portal has nothing to save, and a switchover waits for it."""
SILENT_SECONDS = 2.0
"""Status warns after this long without a pulse."""
HUNG_SECONDS = 10.0
"""The portal is restarted only after this long, since a busy machine delays its pulses too."""
MAX_UNREAD_PULSES = 4096


class PortalService(ExternalService[PortalConfig]):
    """A reload restarts it if its certificate or another of its files has changed."""

    def __init__(self, config: PortalConfig, guard: GuardLink) -> None:
        super().__init__(config, guard)
        self._digest = b""
        self._certificate: Certificate | None = None
        self.acme = AcmeState()
        """What the process has last loaded or saved."""
        self._pulses: trio.socket.SocketType | None = None
        """The connection on which the running process reports."""
        self._is_overloaded = self._is_silent = False

    async def _start(self, start: Start) -> str:
        self._hang_up()  # A run that was fenced has had no stop.
        self.acme = AcmeState()
        self._digest, self._certificate = await self._read(_read_files, self.config)
        account = await self._read(find_account, None, None)
        name = f"nefia-portal-{secrets.token_hex(16)}"
        start = replace(start, service=to_section(self._command(name)), account=account)
        try:
            with trio.socket.socket(trio.socket.AF_UNIX) as listener:
                await listener.bind(f"\0{name}")  # Before others can read it in the command line.
                listener.listen()
                if error := await super()._start(start):
                    return error
                await first(partial(self._await_ready, listener), self._failed.wait)
        except OSError as failure:
            return f"its reports cannot be received: {failure.strerror}"
        return self._failure if self._failed.is_set() else ""

    def _command(self, pulses: str) -> CommandConfig:
        launch = Launch(
            config=evolve(self.config, env=()),  # Any user can read a command line.
            socket=self._guard.state_dir.absolute() / SOCKET_NAME,
            pulses=pulses,
        )
        argument = msgspec.json.encode(launch, enc_hook=str).decode()
        return CommandConfig(
            name=self.config.name,
            run=(*module_command("nefia.portal"), argument),
            env=self.config.env,
            start_timeout=self.config.start_timeout,
            stop_timeout=min(self.config.stop_timeout, STOP_SECONDS),
        )

    async def _await_ready(self, listener: trio.socket.SocketType) -> None:
        """Any user can connect to an abstract socket, so those of other users are dropped."""
        try:
            connection, _ = await listener.accept()
            while peer_uid(connection) != os.geteuid():
                connection.close()
                connection, _ = await listener.accept()
        except OSError as error:
            self.has_failed(f"its reports cannot be received: {error.strerror}")
        else:
            self._pulses = connection
            await self._await_pulse()

    async def _await_pulse(self) -> None:
        with suppress(OSError, trio.ClosedResourceError):
            if self._pulses and (pulses := await self._pulses.recv(MAX_UNREAD_PULSES)):
                self._is_overloaded = pulses.endswith(OVERLOADED_PULSE)
                return
        await trio.sleep_forever()  # The process has ended, and the guard says why.

    async def _monitor(self) -> None:
        while True:
            await self._guard.sleep(PULSE_SECONDS / 2)  # A flood of pulses must cost nothing.
            has_hung = await first(self._await_pulse, self._has_hung)
            if has_hung:
                return self.has_failed(f"it has hung for {HUNG_SECONDS:g} s")
            self._is_silent = False

    async def _has_hung(self) -> bool:
        """Return True once the process has been silent for too long. A pulse cancels this."""
        await self._guard.sleep(SILENT_SECONDS)
        self._is_silent = True
        await self._guard.sleep(HUNG_SECONDS - SILENT_SECONDS)
        return True

    async def _stop(self, reason: str) -> str:
        self._hang_up()
        return await super()._stop(reason)

    def _hang_up(self) -> None:
        self._is_overloaded = self._is_silent = False
        if self._pulses:
            self._pulses.close()

    async def refresh(self) -> bool:
        """Files that would not work cause no restart, so the old ones stay in use."""
        digest, _ = await self._read(_read_files, self.config)
        if digest == self._digest:
            return True
        if problem := await self._read(_first_problem, self.config):
            raise ServiceFailed(problem)
        return False

    def status(self) -> ServiceDetail:
        detail = replace(self.detail, url=self.config.url)
        if self._is_silent:
            detail = detail.with_remarks(PortalSilent(self.config.name, HUNG_SECONDS))
        if self._is_overloaded:
            detail = detail.with_remarks(PortalOverloaded(self.config.name))
        if self.config.acme:
            return self._with_acme(detail)
        if (certificate := self._certificate) is None:
            return detail
        begin = certificate.not_before.timestamp()
        end = certificate.not_after.timestamp()
        detail = replace(detail, certificate_expires_at=format_second(end))
        if not ends_soon(begin, end):
            return detail
        left = certificate.not_after - datetime.now(UTC)
        file = str(self.config.tls_cert_file)
        days = math.floor(left / timedelta(days=1))
        return detail.with_remarks(PortalCertificateExpires(self.config.name, file, days))

    def _with_acme(self, detail: ServiceDetail) -> ServiceDetail:
        name = self.config.name
        acme = self.acme
        if not acme.certificate:
            return detail.with_remarks(
                PortalHasNoCertificate(name, printable(acme.error, MAX_ERROR_CHARACTERS))
            )
        end = format_second(acme.not_after)
        detail = replace(detail, certificate_expires_at=end)
        if not (acme.error or ends_soon(acme.not_before, acme.not_after)):
            return detail
        why = printable(acme.error, MAX_ERROR_CHARACTERS) or "no attempt has ended"
        return detail.with_remarks(PortalCertificateNotRenewed(name, end, why))


def _read_files(config: PortalConfig) -> tuple[bytes, Certificate | None]:
    """Return a digest of its files, and its certificate. The process reports what is wrong."""
    from nefia.config.parsing.portal_files import read_certificate
    from nefia.tls.keystore import read_file

    try:
        files: list[Path] = files_in_keys([config])
        digest = sha256(b"\0".join(map(read_file, files))).digest()
        return digest, read_certificate(config.tls_cert_file) if config.tls_cert_file else None
    except NefiaError:
        return b"", None


def _first_problem(config: PortalConfig) -> str:
    from nefia.config.parsing.portal_files import problems

    return next(problems(config), "")
