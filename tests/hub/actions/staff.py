"""A simulated office whose staff is rechecked with a provider."""

from tests.hub.actions.directory import Directory
from tests.hub.actions.office import Office

INTERVAL, GRACE = 10.0, 8.0
ON = {"recheck": INTERVAL, "recheck_grace": GRACE}
STAFF = ("anna", "bob", "carl")


async def staffed(office: Office) -> Directory:
    office.configure(**ON)
    await (directory := Directory(office)).hire(*STAFF)
    return directory


async def devices(office: Office) -> dict[str, dict]:
    return {it["owner"].lower(): it for it in (await office.tunnel("list"))["peers"] if it["owner"]}


async def kept_out(office: Office) -> set[str]:
    return {name for name, peer in (await devices(office)).items() if peer["state"] != "active"}
