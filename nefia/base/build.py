"""The build id, which tells two installations of the same version apart."""

from functools import cache
from hashlib import blake2b
from pathlib import Path

BUILD_ID_BYTES = 4


@cache
def build_id() -> str:
    """A daemon asks at its start, and so keeps reporting the code that it runs when the files are
    replaced."""
    return installed_build_id()


def installed_build_id() -> str:
    """Hash the package's source, so that the id needs neither git nor a build step.

    A checkout, its wheel and its Debian package have the same id.
    """
    package = Path(__file__).parent.parent
    hasher = blake2b(digest_size=BUILD_ID_BYTES)
    for name in sorted(str(path.relative_to(package)) for path in package.rglob("[!.]*.py")):
        hasher.update(name.encode() + b"\0" + (package / name).read_bytes())
    return hasher.hexdigest()
