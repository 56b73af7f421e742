"""Debian's LemonLDAP::NG as a company's provider, and nginx in front of it or of a portal."""

import json
import os
import signal
import sqlite3
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from nefia.tls.keystore import TlsFiles
from nefia.tls.openssl import rsa, serialization
from tests.lab.hosts import Host
from tests.lab.tcp import connects
from tests.trials.portal_company import (
    CLIENT_SECRET,
    ISSUER,
    PROVIDER,
    WEB,
    PortalCompany,
    Provider,
)
from tests.waiting import at_leisure

PASSWORD = "a-password-of-the-trial"
SHARE, PORT = "/usr/share/lemonldap-ng/portal", 5000
APPLICATION = "use Lemonldap::NG::Portal::Main; Lemonldap::NG::Portal::Main->run({})"
LOCATIONS = f"""
location /static/ {{ root {SHARE}/htdocs; }}
location /javascript/ {{ root /usr/share; }}
location / {{ proxy_pass http://127.0.0.1:{PORT}; proxy_set_header Host $http_host; }}
"""


def start_nginx(host: Host, directory: Path, tls: TlsFiles, locations: str) -> None:
    """Serve HTTPS for as long as the host lives. The worker has Debian's unprivileged account."""
    directory.mkdir(parents=True)
    config = directory / "nginx.conf"
    config.write_text(f"""
        daemon off; user www-data; pid /run/nginx.pid; error_log stderr;
        events {{}}
        http {{
            include /etc/nginx/mime.types; access_log {directory}/access.log;
            server {{
                listen {WEB} ssl; ssl_certificate {tls.cert}; ssl_certificate_key {tls.key};
                {locations}
            }}
        }}
    """)
    host.keep("nginx", "-e", "stderr", "-c", str(config), output=directory / "error.log")
    at_leisure(lambda: connects(host, "127.0.0.1", WEB), "nginx listens")


class LemonLdap(Provider):
    """Its accounts are rows in SQLite. Its tokens survive `stop`."""

    def __init__(self, company: PortalCompany) -> None:
        super().__init__(company)
        directory = self._directory
        self._accounts = directory / "accounts.db"
        self._sessions = directory / "sessions"
        (self._sessions / "lock").mkdir(parents=True)
        self._sql("CREATE TABLE accounts (uid PRIMARY KEY, password, teams)")
        (directory / "lmConf-1.json").write_text(json.dumps(self._configuration()))
        (directory / "lemonldap-ng.ini").write_text(
            "[all]\nlogger = Lemonldap::NG::Common::Logger::Std\nlogLevel = notice\n"
            f"[configuration]\ntype = File\ndirName = {directory}\n"
            f"[portal]\nstaticPrefix = /static\ntemplateDir = {SHARE}/templates\nlanguages = en\n"
        )
        start_nginx(self._host, directory / "nginx", company.provider_tls, LOCATIONS)

    def open(self, stack: ExitStack) -> None:
        self.start()
        stack.callback(self.stop)

    def stop(self) -> None:
        os.kill(self._pid, signal.SIGKILL)

    def start(self) -> None:
        ini = f"LLNG_DEFAULTCONFFILE={self._directory}/lemonldap-ng.ini"
        server = ("plackup", "-E", "deployment", "--listen", f"127.0.0.1:{PORT}", "-e", APPLICATION)
        self._pid = self._host.keep("env", ini, *server, output=self.log)
        at_leisure(lambda: connects(self._host, "127.0.0.1", PORT), "the provider listens")

    def admit(self, account: str, *groups: str) -> None:
        self._sql("REPLACE INTO accounts VALUES (?, ?, ?)", account, PASSWORD, "; ".join(groups))

    def block(self, account: str) -> None:
        self._sql("DELETE FROM accounts WHERE uid = ?", account)

    def set_directory(self, *, is_up: bool) -> None:
        """While it is down, LemonLDAP::NG answers each refresh with `invalid_grant`."""
        old, new = ("away", "accounts") if is_up else ("accounts", "away")
        self._sql(f"ALTER TABLE {old} RENAME TO {new}")

    def issued(self) -> list[str]:
        """Return its cookies and tokens, which are the names of its sessions."""
        return [each.name for each in self._sessions.iterdir() if each.is_file()]

    def _sql(self, statement: str, *values: str) -> None:
        with closing(sqlite3.connect(self._accounts)) as database, database:
            database.execute(statement, values)

    def _configuration(self) -> dict[str, Any]:
        key, pem = rsa.generate_private_key(65537, 2048), serialization.Encoding.PEM
        form = serialization.PrivateFormat.TraditionalOpenSSL
        private = key.private_bytes(pem, form, serialization.NoEncryption())
        public = key.public_key().public_bytes(pem, serialization.PublicFormat.SubjectPublicKeyInfo)
        storage = {"Directory": str(self._sessions), "LockDirectory": str(self._sessions / "lock")}
        client = {
            "ClientID": "nefia",
            "ClientSecret": CLIENT_SECRET,
            "RedirectUris": self._callback,
            "IDTokenSignAlg": "RS256",
            "AllowOffline": 1,
            "BypassConsent": 1,
            "RequirePKCE": 1,
        }
        return {
            "cfgNum": 1,
            "cfgDate": 1,
            "locationRules": {PROVIDER: {"default": "accept"}},
            "key": "only for this trial",
            "portal": f"{ISSUER}/",
            "domain": PROVIDER,
            "authentication": "DBI",
            "userDB": "Same",
            "passwordDB": "Null",
            "dbiAuthChain": f"dbi:SQLite:dbname={self._accounts}",
            "dbiAuthTable": "accounts",
            "dbiAuthLoginCol": "uid",
            "dbiAuthPasswordCol": "password",
            "dbiExportedVars": {"uid": "uid", "teams": "teams"},
            "exportedVars": {},
            "whatToTrace": "uid",
            "globalStorage": "Apache::Session::File",
            "globalStorageOptions": storage,
            "persistentStorage": "Apache::Session::File",
            "persistentStorageOptions": storage,
            "localSessionStorage": "Cache::MemoryCache",
            "issuerDBOpenIDConnectActivation": 1,
            "oidcServiceMetaDataIssuer": ISSUER,
            "oidcServiceIgnoreScopeForClaims": 1,
            "oidcServicePrivateKeySig": private.decode(),
            "oidcServicePublicKeySig": public.decode(),
            "oidcRPMetaDataOptions": {
                "nefia": {f"oidcRPMetaDataOptions{name}": value for name, value in client.items()}
            },
            "oidcRPMetaDataExportedVars": {"nefia": {"name": "uid", "groups": "teams"}},
        }
