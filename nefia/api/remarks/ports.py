"""The warning about a port of the hub that leads elsewhere."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import Impact, StatusWarning


class PortDiverted(StatusWarning, tag="port_diverted"):
    """DNAT on the leader sends a tunnel's or the portal's port elsewhere, as an ingress does."""

    says = "no client reaches {protocol} port {port} of {service}, since DNAT sends it to {target}"
    headline = "no client reaches {protocol} port {port} of {service}"
    step = (
        "let the other program leave the virtual IP alone, or give one of the two another port. If "
        "the tunnel is hit and that has to wait, move the leadership to a node without that rule, "
        "with `nefia cluster transfer-leader`"
    )
    impact = Impact.LIMITATION
    subject_fields = ("service", "port")
    service: Public[str]
    protocol: Public[str]
    """`TCP` or `UDP`."""
    port: int
    target: Public[str]
    """Where the packets go, and the command that shows the rule."""

    def actual_impact(self) -> Impact:
        """The TCP port is the portal's, and the tunnels work without that."""
        return Impact.OUTAGE if self.protocol == "UDP" else self.impact
