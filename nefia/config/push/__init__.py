"""The files of `nefia config push`. `nefia.provisioning.push` has the protocol between the members.

* `bundle` packs a node's services and their files.
* `draft` makes the bundle of a push or a rollback from its `source`.
* `plan` works out what a bundle would write on this node, and validates the result.
* `changes` describes that for the operator, without secrets.
* `outline` finds the services that it changes, and `fallback` the way back if those fail.
* `store` keeps bundles on disk, and installs a plan so that a crash leaves no half of it.
* `content_store` keeps the contents of large bundles by digest. They are never held in memory.
* `history` names, verifies and prunes the kept versions.
* `installation` puts those steps together, and keeps what they overwrite.
* `uploads` keeps a rollback from destroying what a service has stored among its files.
* `amendments` does the same for a version that replaces one file, and overwrites nothing else.
* `loaded` remembers what the services have read, which the operator may have edited since.

All of it blocks on the disk, so the daemon calls it in a thread.
"""

DIRECTORY = ".push"
"""The directory of `store`, beside nefia.yaml."""
BUNDLE = ".bundle"
"""The ending of a stored bundle's name."""
