"""Finds an image that is older than the sources which a push changes.

Suppose that a part has `build: web`, and that `files:` lists that directory. The operator edits the
code and pushes. nefia builds nothing, so the project would restart with the old code.
"""

import os
import shlex
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from pathlib import PurePath

from nefia.config.compose import engine
from nefia.config.compose.command import ProjectInvalid
from nefia.config.compose.engine import DockerFailed, Image
from nefia.config.compose.named_files import with_named_files
from nefia.config.compose.project import Build, Project, recent_project
from nefia.config.schema.compose import ComposeConfig


def unbuilt(service: ComposeConfig, changed: Collection[str]) -> Iterator[str]:
    """Yield a sentence for each image that one of the `changed` paths has outdated. Blocks.

    A file that Compose reads, or that a container mounts, takes effect without a build.
    """
    with suppress(ProjectInvalid, DockerFailed):  # That is among the project's obstacles.
        project = recent_project(service)
        used_as_is = [*with_named_files(service).own_files, *(it.source for it in project.binds)]
        for name, part in project.parts.items():
            tag = project.image_of(name)
            if not (part.build and (image := engine.image(tag))):
                continue
            sources = _sources(part.build, changed, used_as_is)
            if newer := [path for path in sources if _changed_at(path) > _built_at(image)]:
                yield (
                    f"{newer[0]} has changed since the image {tag} was built, so {service.name} "
                    f"would run the old code; {how_to_build(service, project, name)}"
                )


def how_to_build(service: ComposeConfig, project: Project, part: str) -> str:
    """Return a remedy that ends with a command which can be pasted."""
    files = [word for file in project.files for word in ("-f", file)]
    separator = ["--"] if part.startswith("-") else []
    remedy = f"run {shlex.join(['docker', 'compose', *files, 'build', *separator, part])}"
    if service.env:  # Its values may be secrets.
        return f"export the variables of the service's env, and {remedy}"
    return remedy


def _sources(build: Build, paths: Iterable[str], used_as_is: Collection[str]) -> Iterator[str]:
    dockerfile = os.path.normpath(os.path.join(build.context, build.dockerfile))
    contexts = [build.context, *build.additional_contexts.values()]
    for path in paths:
        if path == dockerfile or (_is_in(path, contexts) and not _is_in(path, used_as_is)):
            yield path


def _is_in(path: str, tops: Iterable[str]) -> bool:
    return any(PurePath(path).is_relative_to(os.path.normpath(top)) for top in tops if top)


def _changed_at(path: str) -> float:
    """A copy can keep an old mtime, but no old ctime. A deletion has changed the directory."""
    while not os.path.lexists(path):
        path = os.path.dirname(path)
    return os.lstat(path).st_ctime


def _built_at(image: Image) -> float:
    """A build that takes all layers from its cache keeps the old date, but sets the tag again."""
    times = [0.0]
    for text in (image.created, image.metadata.last_tag_time):
        with suppress(ValueError):
            times.append(datetime.fromisoformat(text).timestamp())
    return max(times)
