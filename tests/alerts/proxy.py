"""tinyproxy on a company's server, at the address that the manual's examples have."""

from tests.lab.company import SERVER, Company
from tests.waiting import until

PAGE = "docs/operate/alerts.md"
PORT = 3128
PROXY = f"http://{SERVER}:{PORT}"


def start_proxy(company: Company, port: int) -> None:
    """From now on, only the proxy reaches this port of the server."""
    settings = company.site.directory / "tinyproxy.conf"
    settings.write_text(f"Listen {SERVER}\nPort {PORT}\nConnectPort {port}\nLogLevel Critical\n")
    company.server.keep("tinyproxy", "-d", "-c", str(settings))
    until(lambda: company.server.run("ss", "-Hltn", f"sport = :{PORT}"), "the proxy listens")
    block(company, "direct", f"iifname != lo tcp dport {port}")


def block(company: Company, table: str, packets: str) -> None:
    chain = f"type filter hook input priority 0; {packets} drop;"
    company.server.run("nft", f"table ip {table} {{ chain inbound {{ {chain} }}\n}}")
