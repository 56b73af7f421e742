"""The immutable values of the replicated state, and the outcomes of changes.

Snapshots hold these records and the digest covers them. Everything else in the state machine is
derived from them. The digest includes the names of the classes, so they must not be renamed. All
times are milliseconds of cluster time, and 0 means not yet.

Each record declares how it is stored (`record.Stored`). The codec, the snapshot's format, restores
and `consistency`, which checks every record that comes from outside, derive from that.
contributing/code.md says how to add a record or a field.
"""

from nefia.state.records.access_policy import *  # noqa: F403
from nefia.state.records.approvals import *  # noqa: F403
from nefia.state.records.calendar import *  # noqa: F403
from nefia.state.records.cluster import *  # noqa: F403
from nefia.state.records.connection_log import *  # noqa: F403
from nefia.state.records.dns import *  # noqa: F403
from nefia.state.records.grants import *  # noqa: F403
from nefia.state.records.issued_files import *  # noqa: F403
from nefia.state.records.kv import *  # noqa: F403
from nefia.state.records.outcomes import *  # noqa: F403
from nefia.state.records.passkeys import *  # noqa: F403
from nefia.state.records.people import *  # noqa: F403
from nefia.state.records.record import *  # noqa: F403
from nefia.state.records.record import DECLARED, by_kind
from nefia.state.records.record import KINDS as KINDS
from nefia.state.records.schedules import *  # noqa: F403
from nefia.state.records.secrets import *  # noqa: F403
from nefia.state.records.trials import *  # noqa: F403
from nefia.state.records.tunnels import *  # noqa: F403
from nefia.state.records.work import *  # noqa: F403

KINDS.update(by_kind(DECLARED.values()))
