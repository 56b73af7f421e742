"""The actions by which certificates are renewed and the CA is replaced."""

from __future__ import annotations

from typing import Protocol

from nefia.admin.actions.action import actions_of, performs
from nefia.api.certificates import (
    CertificateReport,
    CertificateSurvey,
    RenewCertificate,
    Renewed,
    Report,
    Reported,
    Survey,
)


class Certificates(Protocol):
    """The part of the daemon that performs these actions (`provisioning.certificates`)."""

    async def report(self) -> Report: ...

    async def survey(self) -> Survey: ...

    async def renew(self, pem: str) -> Renewed: ...


class CertificateActions:
    """The handlers."""

    def __init__(self, certificates: Certificates) -> None:
        self._certificates = certificates

    @performs(CertificateReport)
    async def certificate_report(self, request: CertificateReport) -> Reported:
        return Reported(await self._certificates.report())

    @performs(CertificateSurvey)
    async def certificate_survey(self, request: CertificateSurvey) -> Survey:
        return await self._certificates.survey()

    @performs(RenewCertificate)
    async def renew_certificate(self, request: RenewCertificate) -> Renewed:
        return await self._certificates.renew(request.certificate)


ACTIONS = actions_of(CertificateActions)
