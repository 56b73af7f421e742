"""The actions on the directories that hold the services' data."""

from collections.abc import Callable

from nefia.admin.actions.action import performs
from nefia.admin.actions.context import log_request
from nefia.api import data as api
from nefia.config.data_places import Place
from nefia.node.node import Node
from nefia.services.data.acceptance import Acceptance
from nefia.state.cluster.data import all_records


class DataActions:
    """The handlers."""

    def __init__(self, node: Node, acceptance: Callable[[], Acceptance]) -> None:
        self._node = node
        self._acceptance = acceptance

    @performs(api.DataList)
    async def list_(self, request: api.DataList) -> api.AcceptedDirectories:
        if request.consistency == "linearizable":
            await self._node.replica.read()
        found = [
            api.AcceptedDirectory(path, each.holder, each.token, each.is_void)
            for path, each in all_records(self._node.machine.service_lease).items()
        ]
        return api.AcceptedDirectories(directories=found)

    @performs(api.DataAccept)
    async def accept(self, request: api.DataAccept) -> api.Accepted:
        log_request(request)
        places = [Place(each.path, each.is_shared) for each in request.directories]
        left = await self._acceptance().accept(
            places,
            request.token,
            request.services,
            request.local,
            accepts_loss=request.accept_loss,
            holder=request.holder,
            volumes={each.path for each in request.directories if each.may_be_volume},
        )
        return api.Accepted(left)
