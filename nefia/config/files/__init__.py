"""The `files:` of the services: files and directories anywhere on the machine, with their owners.

* `sets` has the form in which they travel in a push, an invitation and a backup.
* `contents` leaves the content of large sets on the disk, and `body` moves it in pieces.
* `places` finds and opens paths without following a link that another user can change.
* `reading` collects them, `changes` compares them with this machine's, and `writing` installs them.
* `scans` tells which entries have changed, and `watches` whether a large tree needs a scan at all.
* `trees` reads only the changed entries, and `stamps` keeps the results that follow from them.
* `data` finds a service's data among them, for which every installation is refused.
* `databases` tells a library's own database from data.
* `users` finds the paths that a service uses, also among those that another lists.
* `readers` keeps a copy from being readable by more users than its source.
* `validator` runs a service's `validate` in the `view` of the machine that has the new files.
* `passed` remembers the files that need no validation again.
* `bytecode` has the pushed Python compiled after an installation, by `bytecode_compiler`.
* `writer` is the process that writes a push for the daemon, whose sandbox cannot.

All of it blocks on the disk, so the daemon calls it in a thread.
"""
