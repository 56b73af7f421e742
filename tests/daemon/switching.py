"""Simulated deployments of an application whose services notice if their files change under them.

`web` lists the directory `app`, and the worker `jobs` works in it. All files there have the same
text in each version. That text is also the behaviour of `web`, as a script is in `deploying`.
"""

import math
import os
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from attrs import evolve

from tests.daemon import deploying
from tests.daemon.deploying import ScriptedService, deployments

MODULES = ("a.py", "b.py", "lib/c.py")


def texts_in(directory):
    paths = (Path(directory, name) for name in MODULES)
    return {path.read_text() if path.exists() else "missing" for path in paths}


class AppService(ScriptedService):
    def _read(self):
        if not self.config.directory:
            return super()._read()
        texts = texts_in(self.config.directory)
        if len(texts) > 1:
            self._guard.site.violations.append(f"{self.config.name} reads {sorted(texts)}")
        return min(texts)

    def look(self):
        if self.runs and self._read() != self.script:
            self._guard.site.violations.append(f"{self.config.name} of {self.script} runs on")

    def can_adopt(self, config):
        return evolve(config, files=self.config.files) == self.config

    async def restarts_for_files(self):
        return True


class AppWorker(AppService):
    """Its job ends at the site's `job_ends_at`. The application's faults do not concern it."""

    async def start(self, tenure):
        self.script = self._read()
        self.behaviour = "good"
        self._interrupted = trio.Event()
        await deploying.StubService.start(self, tenure)

    async def stop(self, reason):
        if self.runs:
            with trio.move_on_at(self._guard.site.job_ends_at):
                await self._interrupted.wait()
        await super().stop(reason)

    def interrupt(self, reason):
        self._guard.site.interruptions += 1
        self._interrupted.set()


class App:
    def __init__(self, site):
        self.site = site
        site.violations = []
        site.interruptions = 0
        site.job_ends_at = -math.inf
        self.on_rename = lambda target: None

    def edit(self, member, text):
        for name in MODULES:
            path = member.directory / "app" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)

    async def push(self, member, text, *options):
        self.edit(member, text)
        return await self.site.config(member, "push", "--yes", *options)

    def texts_on(self, member):
        return texts_in(member.directory / "app")

    def stub(self, member, name):
        services = reversed(self.site.guards[member.id].services)
        return next(each for each in services if each.config.name == name and each.runs)

    def begin_job(self, seconds):
        self.site.job_ends_at = trio.current_time() + seconds

    def look(self):
        for guard in self.site.guards.values():
            for each in guard.services:
                each.look()


@asynccontextmanager
async def application(**web_keys):
    """Yield the `App` with its leader and a standby. They serve the text `good 2`."""

    def service(config, guard):
        return (AppWorker if config.is_worker else AppService)(config, guard)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(deploying, "ScriptedService", service)
        async with deployments() as site:
            app = App(site)
            leader = await site.leader()
            standby = next(each for each in site.members if each is not leader)
            directory = str(standby.directory / "app")
            site.edit(standby, "web", "unused", files=[directory], directory=directory, **web_keys)
            site.edit(standby, "jobs", "unused", directory=directory, finishes_jobs=True)
            pushed = await app.push(standby, "good 2")
            assert pushed.exit_code == 0, pushed.output
            rename = os.rename

            def watched_rename(source, target, **places):
                if str(source).endswith(".nefia-new"):
                    app.on_rename(
                        Path(os.readlink(f"/proc/self/fd/{places['dst_dir_fd']}"), target)
                    )
                rename(source, target, **places)
                app.look()

            patch.setattr(os, "rename", watched_rename)
            yield app, leader, standby
            assert site.violations == []
