"""A service that writes through a mapping: scribbler.py DIRECTORY.

At its start, it copies the beginning of the file `page` to `found`, and syncs its node's id to
`page`. While /run/scribble exists, it then dirties that page, and never syncs it.
"""

import mmap
import os
import sys
import time
from pathlib import Path

SIZE = 4096


def main() -> None:
    directory = Path(sys.argv[1])
    fd = os.open(directory / "page", os.O_RDWR)
    (directory / "found").write_bytes(os.read(fd, 8))
    os.pwrite(fd, os.environ["NEFIA_NODE_ID"].encode().ljust(SIZE), 0)
    os.fsync(fd)
    page = mmap.mmap(fd, SIZE, trackfd=False)
    os.close(fd)  # From now on, not even an exit writes the page.
    while True:
        time.sleep(0.2)
        if os.path.exists("/run/scribble"):
            page[:8] = b"scribble"


if __name__ == "__main__":
    main()
