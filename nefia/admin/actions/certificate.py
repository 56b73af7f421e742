"""The actions by which certificates are renewed and the CA is replaced."""

from __future__ import annotations

from typing import Any, Protocol

import msgspec

from nefia.admin.actions.action import Access, action, actions_of
from nefia.admin.parameters import Parameter, text_up_to
from nefia.admin.protocol import AdminRequest
from nefia.api.certificates import Renewed, Report, Survey

MAX_CERTIFICATE_CHARACTERS = 16 * 1024


class Certificates(Protocol):
    """The part of the daemon that performs these actions (`provisioning.certificates`)."""

    async def report(self) -> Report: ...

    async def survey(self) -> Survey: ...

    async def renew(self, pem: str) -> Renewed: ...


class CertificateActions:
    """The handlers."""

    def __init__(self, certificates: Certificates) -> None:
        self._certificates = certificates

    @action(
        Access.NODE,
        result='`{"report": {"certificate", "progress", "signs_for", "operator_key", "obstacle"}}`',
    )
    async def certificate_report(self, request: AdminRequest) -> dict[str, Any]:
        """Return this node's certificate, the CAs that it trusts, the CA whose key it has, and the
        operator key that it has pinned. Members ask one another for it."""
        return {"report": msgspec.to_builtins(await self._certificates.report())}

    @action(
        Access.NODE,
        result='`{"cluster_id", "leader_id", "next_version", "earlier_cas", "members": [{"id", '
        '"address", "voter", "key", "not_before", "report", "error"}]}`',
    )
    async def certificate_survey(self, request: AdminRequest) -> dict[str, Any]:
        """Ask all members for their `certificate_report`, as `nefia cert rotate-ca` does."""
        return dict(msgspec.to_builtins(await self._certificates.survey()))

    @action(
        Access.NODE,
        Parameter(
            "certificate", text_up_to(MAX_CERTIFICATE_CHARACTERS), "A member's certificate in PEM."
        ),
        result='`{"certificate"}`',
    )
    async def renew_certificate(self, request: AdminRequest) -> dict[str, Any]:
        """Return a new certificate for the same key, if the old one is due and belongs to a
        current, unrevoked member. It needs the CA key on this node. Members ask for it themselves.
        """
        return dict(msgspec.to_builtins(await self._certificates.renew(request.params.certificate)))


ACTIONS = actions_of(CertificateActions)
