"""Works out what a version would do on this server, and refuses it if it could not run here."""

from pathlib import Path

from attrs import evolve, frozen

from nefia.base.errors import InvalidConfiguration
from nefia.base.text import printable
from nefia.config import Config
from nefia.config.files.data import MAX_NAMED, refuse
from nefia.config.files.scans import one_look
from nefia.config.push import amendments, local_changes, uncopied
from nefia.config.push.bundle import Bundle
from nefia.config.push.changes import describe
from nefia.config.push.history import History
from nefia.config.push.installation import entries_at, left_out_by_rollback, stored_plan
from nefia.config.push.loaded import Loaded
from nefia.config.push.plan import PushPlan
from nefia.config.push.uploads import Uploads
from nefia.config.service_files import File
from nefia.provisioning.push.messages import Findings
from nefia.provisioning.push.requirements import new_obstacles
from nefia.services.virtual_ip.placement import own_attachments

MAX_WARNING_CHARACTERS = 2000


@frozen
class Reviewed:
    plan: PushPlan
    """What this node would write."""
    pushed: Config
    """The configuration that it would then have."""
    findings: Findings


@frozen(kw_only=True)
class Reviewer:
    """This server's state for one review. The methods block, and raise NefiaError."""

    config: Config
    history: History
    loaded: Loaded
    is_leader: bool
    keeps_edits: bool
    """Edits of its settings and single files must not be undone, since services run on them."""

    @one_look()
    def of_version(self, bundle: Bundle, *, compares: bool) -> Reviewed:
        """With `compares`, the findings have what the sender compares between the servers."""
        config = self.config
        self.history.store.finish()
        plan = PushPlan.of(config, bundle)
        plan.writes(config)
        refuse(plan.data(config))
        pushed, missing, problems, faults = plan.validate(config)
        present = PushPlan.present(config, plan)
        edited = self.loaded.edited(present)
        if obstacles := new_obstacles(config, pushed, missing + problems, edited, faults):
            is_missing = any(each in missing for each in obstacles)
            hint = "create it there, or name it in the service's files: to have it copied"
            raise InvalidConfiguration("\n".join(obstacles), hint=hint if is_missing else "")
        findings = self._differences(bundle, present, plan)
        if compares:
            findings = self._with_surroundings(findings, bundle, plan, pushed)
        return Reviewed(plan, pushed, findings)

    def of_amendment(self, bundle: Bundle, files: dict[Path, File]) -> Reviewed:
        """`files` are all that this node takes from the bundle."""
        coming, lines = amendments.review(self.config, bundle, files)
        whole = PushPlan.of(self.config, bundle)
        pushed = whole.validate(self.config).config
        findings = self._with_surroundings(Findings(tuple(lines)), bundle, whole, pushed)
        return Reviewed(evolve(coming, files=files, file_sets=()), self.config, findings)

    def _differences(self, bundle: Bundle, present: PushPlan, plan: PushPlan) -> Findings:
        config = self.config
        found = entries_at(config, plan)
        uploads = Uploads.of(config, self.history, plan, found, is_leader=self.is_leader)
        coming = uploads.added_to(plan)
        lines = describe(present, coming)
        if not lines:
            return Findings()
        lines[:0] = (printable(each, MAX_WARNING_CHARACTERS) for each in uploads.warnings(config))
        if bundle.rollback_of:
            lines += left_out_by_rollback(config, self.history, bundle.rollback_of, coming)
        undone = [each for each in self._undone(present, coming) if each not in uploads.known]
        return Findings(
            changes=tuple(lines),
            undone=tuple(map(printable, undone[:MAX_NAMED])),
            left=tuple(dict.fromkeys(local_changes.left_behind(config.services, coming))),
        )

    def _undone(self, present: PushPlan, coming: PushPlan) -> list[str]:
        pushed = stored_plan(self.config, self.history, self.history.store.installed())
        base = pushed or self.loaded.earliest() or present
        return [
            *local_changes.deleted(pushed, base, present, coming, is_leader=self.keeps_edits),
            *local_changes.overwritten(base, present, coming, is_leader=self.keeps_edits),
        ]

    def _with_surroundings(
        self, findings: Findings, bundle: Bundle, plan: PushPlan, pushed: Config
    ) -> Findings:
        """The paths come from the signed bundle, so no member can ask about any other file."""
        declared = plan.data_rules(self.config).accepted
        return evolve(
            findings,
            uncopied=uncopied.digests(plan, pushed.services, declared, bundle.salt),
            attachments=tuple(own_attachments(pushed)),
        )
