"""Mutual TLS (mTLS) between nodes. docs/operate/certificates.md is the operator's guide.

* `certificates` creates and inspects certificates, and `keystore` reads and writes their files.
* `credentials` loads a node's files, and `context` tries them in a handshake.
* `own_ca` renews certificates with nefia's own CA, and `ca_rotation` replaces that CA.
* `network` wraps connections in TLS, and `https` verifies servers outside the cluster.
* `invitation` is the protocol by which a new machine gets its certificate.
* `operator_key` signs and verifies pushes and CA rotations.
* `tunnel_keys` handles the keys of WireGuard peers, and seals secrets.
* `openssl` is the only module that imports the cryptography libraries.
"""
