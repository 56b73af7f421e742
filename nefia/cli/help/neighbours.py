"""For commands that are easily confused: when to take another one instead.

A command lists the other members of each of its groups, each with the purpose that is given here.
"""

GROUPS = (
    {
        "backup": "To rebuild the cluster after all machines are lost. Its file is encrypted, and "
        "also has the configuration and the keys.",
        "snapshot save": "To go back to today's tasks, sessions and kv keys in a cluster that "
        "still runs. Its file is not encrypted.",
        "cluster snapshot": "To shorten this node's Raft log. It gives you no file to keep.",
        "cluster backups": "To list the backups that were made. It makes none.",
    },
    {
        "restore": "When all machines are lost, to build the first node from a backup.",
        "snapshot restore": "When the cluster runs, to put earlier tasks, sessions and kv keys "
        "back.",
        "cluster recover": "When a majority is lost for good, but a node with its data is left.",
    },
    {
        "person suspend": "To keep a person out for a time. Their devices keep their keys.",
        "person remove": "For a person who has left. It revokes their devices' keys for good.",
        "person delete": "To take a person who has no devices off the list.",
    },
    {
        "tunnel disable": "To keep one device out for a time. It keeps its key.",
        "tunnel remove": "To end one device for good.",
        "tunnel reissue": "To let the owner of a device get a new key and file in the portal.",
        "tunnel rotate": "To give one device a new key now, and print its file here.",
    },
    {
        "tunnel rotate": "To give one device a new key now, and print its file here.",
        "tunnel replace-key": "To give the hub a new key. Every device then needs a new file.",
    },
    {
        "tunnel add": "To make a device's key here, and print its file.",
        "tunnel invite": "To send a link with which the owner gets the file in the portal.",
    },
    {
        "queue cancel": "To keep a task from running. It stays in the list, and can be retried.",
        "queue remove": "To delete a task with its result, and free its key.",
    },
    {
        "cluster invite": "To add a new machine to a cluster with nefia's own CA. The machine "
        "gets its certificate and its nefia.yaml.",
        "cluster add-peer": "To add a node whose nefia.yaml you have written, and whose daemon "
        "runs.",
    },
    {
        "cluster transfer-leader": "To move the services once. The old leader may lead again.",
        "cluster drain": "To keep the services off a node during maintenance. It still votes.",
        "cluster remove-peer": "To take a node out of the cluster.",
    },
    {
        "setup": "To write nefia.yaml, create the cluster and start nefia, by one command.",
        "cluster init": "To create the cluster from a nefia.yaml that you have written.",
    },
    {
        "status": "To see this node's role, the leader, and whether anything is wrong.",
        "why": "To have every problem explained, with what to do.",
        "cluster conditions": "To list the faults and warnings that have lasted on any member.",
    },
    {
        "watch": "To print events, one a line, as they happen.",
        "cluster watch": "To see the present state on a screen that refreshes.",
    },
    {
        "cluster history": "To see failovers and changes of the members.",
        "config history": "To see the pushed versions of the services.",
    },
    {
        "service reload": "To have a running service read its files again.",
        "service restart": "To stop a service and start it again.",
        "config push": "To put an edit of nefia.yaml, or of a service's files, into force on all "
        "members.",
    },
)


def neighbours_of(command: str) -> dict[str, str]:
    """Return the commands that may be meant instead of this one, each with its purpose."""
    return {
        name: purpose
        for group in GROUPS
        if command in group
        for name, purpose in group.items()
        if name != command
    }
