"""Makes the queries with which nefia tests a name server, and reads their answers.

dnspython takes 70 ms to import, and 4 MiB. So only the first query loads it, which the daemon
therefore makes in a thread.

Answers are read with dnspython's parser, but not by `dns.message.from_wire`. That tries to import a
module for each unknown type of record, which would block the event loop. It also remembers each
such type for good, so a hostile server could fill the daemon's memory.
"""

import errno
from contextlib import suppress
from ipaddress import ip_address
from typing import NamedTuple

DNS_PORT = 53

NO_ERROR = 0
NO_SUCH_NAME = 3
ADDRESS_TYPES = {4: "A", 6: "AAAA"}
MAX_RECORDS = 32
"""No more fit into the 512 bytes that a query without EDNS allows."""


class Question(NamedTuple):
    name: str
    record_type: str = "A"
    record_class: str = "IN"
    wants_recursion: bool = True

    def query(self) -> bytes:
        """Return a packet with a new id. Raises OSError for a name that DNS cannot carry."""
        import dns.exception
        import dns.flags
        import dns.message

        flags = dns.flags.RD if self.wants_recursion else 0
        try:
            made = dns.message.make_query(
                self.name, self.record_type, self.record_class, flags=flags
            )
        except dns.exception.DNSException as error:
            raise OSError(errno.EINVAL, str(error)) from None
        return made.to_wire()


class Resolved(NamedTuple):
    code: int
    """The name server's response code."""
    addresses: tuple[str, ...]
    offers_recursion: bool = True
    """The server resolves other people's names for this client."""

    @property
    def error(self) -> str:
        """The name of the response code, or "" if the server has said what it was asked."""
        import dns.rcode

        if self.code in (NO_ERROR, NO_SUCH_NAME):
            return ""
        return dns.rcode.to_text(dns.rcode.Rcode.make(self.code))


def parse_answer(packet: bytes, query: bytes, version: int) -> Resolved | None:
    """Return None unless the packet answers the query. What follows a malformed part is ignored."""
    import dns.exception
    import dns.flags
    import dns.rcode
    import dns.rdatatype
    import dns.wire

    parser = dns.wire.Parser(packet)
    try:
        answer_id, flags, questions, answers, _, _ = parser.get_struct("!2sHHHHH")
    except dns.exception.FormError:
        return None
    if not (query.startswith(answer_id) and flags & dns.flags.QR):
        return None
    wanted_type = dns.rdatatype.from_text(ADDRESS_TYPES[version])
    addresses = []
    with suppress(dns.exception.DNSException, ValueError):
        for _ in range(min(questions, MAX_RECORDS)):
            parser.get_name(decompress=True)
            parser.get_struct("!HH")  # the type and the class
        for _ in range(min(answers, MAX_RECORDS)):
            parser.get_name(decompress=True)
            record_type, _class, _time_to_live = parser.get_struct("!HHI")
            data = parser.get_counted_bytes(2)
            if record_type == wanted_type and (address := ip_address(data)).version == version:
                addresses.append(str(address))
    code = int(dns.rcode.from_flags(flags, ednsflags=0))
    return Resolved(code, tuple(addresses), bool(flags & dns.flags.RA))
