"""The faults of a cluster that has public addresses, but no mTLS."""

from nefia.api.fields import Public
from nefia.api.remarks.remark import MachineFault


class PublicName(MachineFault, tag="public_name"):
    """A name in the `cluster:` section stands for a public address, which this node refuses since
    its nefia.yaml does not name `tls_enabled`."""

    headline = "{host} is a public address, and the cluster has no mTLS"
    step = (
        "set up mTLS, or move the members to private addresses (docs/operate/certificates.md). "
        "Only if a firewall admits nobody but the members, write `tls_enabled: false` on each, and "
        "restart it"
    )
    subject_fields = ("key",)
    says = "{host} in {key} is the public address {ip}, which is refused without mTLS"
    key: Public[str]
    """The key in nefia.yaml."""
    host: Public[str]
    ip: Public[str]
