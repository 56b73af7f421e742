"""The examples of the commonest commands. `tests/manual/test_help_examples.py` runs each one."""

EXAMPLES = {
    "setup": {
        "nefia setup": "Ask for everything.",
        "nefia setup --no-vpn --virtual-ip 10.99.0.10 --yes": "Make a cluster with a virtual IP.",
    },
    "status": {
        "nefia status": "Show the leader, and what is wrong.",
        "nefia status --check": "Fail unless this node is healthy, as in a script.",
    },
    "why": {
        "nefia why": "Explain what is wrong, and what to do.",
    },
    "members": {
        "nefia members -o wide": "List the members with their details.",
    },
    "cluster history": {
        "nefia cluster history --limit 10": "Show the last ten events.",
    },
    "cluster invite": {
        "nefia cluster invite node-4": "Print the command for a fourth machine.",
    },
    "cluster transfer-leader": {
        "nefia cluster transfer-leader --to node-2": "Move the services to node-2.",
    },
    "cluster drain": {
        "nefia cluster drain node-2 --reason 'new kernel'": "Free node-2 for a reboot.",
    },
    "cluster resume": {
        "nefia cluster resume node-2": "Let node-2 run the services again.",
    },
    "config check": {
        "nefia config check": "Check this machine's nefia.yaml after an edit.",
    },
    "config push": {
        "nefia config push --dry-run": "Show what an edit would change.",
        "nefia config push": "Put it into force on all members.",
    },
    "config history": {
        "nefia config history": "List the versions, and which were good.",
    },
    "config rollback": {
        "nefia config rollback": "Go back to the last good version before this one.",
    },
    "service list": {
        "nefia service list": "Show whether each service runs.",
    },
    "service logs": {
        "nefia service logs web -n 20": "Print the last 20 lines of the service web.",
    },
    "service restart": {
        "nefia service restart web": "Restart the service web, from any node.",
    },
    "service stop": {
        "nefia service stop web": "Keep the service web stopped, also after a failover.",
    },
    "service start": {
        "nefia service start web": "Start it again, and wait until it is ready.",
    },
    "drill": {
        "nefia drill": "Move the services to another node, and report the downtime.",
    },
    "backup": {
        "nefia backup /var/backups/nefia.age --passphrase-file /etc/backup-passphrase": (
            "Write a backup, with the passphrase in that file."
        ),
    },
    "queue push": {
        """nefia queue push --queue mail '{"to": "ann@example.com"}'""": "Add a task.",
    },
    "queue list": {
        "nefia queue list --queue mail": "List the tasks of one queue.",
        "nefia queue list --failed": "List the tasks that have failed.",
    },
    "kv put": {
        "nefia kv put cursor 42": "Store a value.",
        "nefia kv put owner ann --if-version 0": "Store a value only if its key is new.",
    },
    "kv get": {
        "nefia kv get cursor --default 0": "Print a value, or 0 if its key is missing.",
    },
    "tunnel add": {
        "nefia tunnel add laptop --owner Ann --route 192.0.2.0/24 --output laptop.conf": (
            "Write the file for Ann's laptop."
        ),
        "nefia tunnel add printer": "Print the file for a machine that belongs to nobody.",
    },
    "tunnel list": {
        "nefia tunnel list --connected": "List the devices that are connected now.",
        "nefia tunnel list ann": "Search for a name, an owner, a group or an address.",
    },
    "tunnel remove": {
        "nefia tunnel remove printer --dry-run": "Show which key would be revoked.",
        "nefia tunnel remove printer": "Revoke it for good.",
    },
    "person remove": {
        "nefia person remove Ann --dry-run": "Show which devices would lose their keys.",
        "nefia person remove Ann": "End Ann's access for good.",
    },
}
"""For each command, its example lines and what they do."""
