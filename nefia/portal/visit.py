"""A request of somebody who is signed in.

A form acts on what its reader saw. A tab may stay open for hours, while a colleague replaces the
phone that it calls lost. So a form names a device by its key, and remembers in its `old_` fields
the facts on which its reader decides. If one has changed, the form is `Stale` and does nothing.
"""

import json
from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import UTC, datetime, time
from functools import partial
from hashlib import sha256
from typing import Any, TypeAlias
from urllib.parse import urlencode

from attrs import field, frozen
from starlette.requests import Request
from starlette.responses import Response

from nefia.api.hub import portal as api
from nefia.api.hub.people import Person, PersonDetail, PortalPerson
from nefia.api.values import Duration
from nefia.base.errors import NefiaError
from nefia.portal.site import SIGN_IN, Form, Namesakes, Site, Stale, is_secret
from nefia.portal.times import Times
from nefia.portal.words import CHANGES, NOT_IN_EFFECT, Invalid

PAGE_ROWS = 50
MAX_SEARCH_CHARACTERS = 255
MAX_WARNINGS = 3
"""A notice travels in a cookie, which a browser drops if it exceeds 4 KiB."""
MAX_ACCESS_DAYS = 10 * 365 - 1
"""The cluster stores no longer lifetime."""


@frozen
class Visit:
    site: Site
    request: Request
    secret: str = field(repr=False)
    me: api.Me
    form: Form
    """Empty unless the request is a POST."""

    @property
    def submitted(self) -> bool:
        return self.request.method == "POST"

    def query(self, name: str) -> str:
        return self.request.query_params.get(name, "").strip()

    @property
    def cursor(self) -> str:
        """It is the daemon's text, in which spaces count."""
        return self.request.query_params.get("cursor", "")

    @property
    def search(self) -> str:
        return self.query("search")[:MAX_SEARCH_CHARACTERS]

    @property
    def times(self) -> Times:
        return self.site.times(self.request)

    def is_me(self, person: Person) -> bool:
        if self.me.person:
            return person.id == self.me.person
        return person.issuer is None and person.subject == self.me.name

    async def change[R](self, request: api.PortalRequest[R], part: str = "") -> R:
        """Ask for the change of this form. If the form was sent before, it is not made again.

        Each page gives its forms a random `form_id`. So a double click, a reload and "Try again"
        have the same request id on any node, and the same wish on a later page has another. A form
        that makes several changes names each by a `part`.
        """
        sent = [self.request["path"], self.request.url.query, sorted(self.form.items()), part]
        request_id = sha256(json.dumps(sent).encode()).hexdigest() if self.form["form_id"] else ""
        return await self.site.ask(request, request_id)

    async def is_repeat(self, part: str = "") -> bool:
        """Tell whether this form has made its change already, which has outdated its page.

        The forms of staff have no request id, since each names a key that works only once.
        """
        if not (self.submitted and self.me.is_admin):
            return False
        return (await self.change(api.PortalForm(self.secret), part)).is_repeat

    async def refuse_as_stale(self, back: str, what: str) -> None:
        """Raise Stale, unless the form has outdated itself."""
        if not await self.is_repeat():
            raise Stale(back, what)

    async def require_as_seen(self, back: str, **facts: str | None) -> None:
        """Raise Stale unless these present facts are those that `editor` has put into the form."""
        for name, value in facts.items():
            if (value or "") != self.form[f"old_{name}"]:
                await self.refuse_as_stale(back, CHANGES[name])

    def done(
        self,
        to: str,
        notice: str,
        *,
        in_effect: bool,
        warnings: Sequence[str] = (),
        is_whole: bool = True,
    ) -> Response:
        """Report a change. Unless it `is_whole`, it has missed its aim and shows as a failure."""
        said = [*warnings[:MAX_WARNINGS]]
        if not in_effect:
            said.append(NOT_IN_EFFECT)
        text = " ".join((notice, *said))
        if not is_whole:
            return self.site.redirect(to, text, "bad")
        return self.site.redirect(to, text, "warn" if said else "good")

    def editor(self, **stored: str | None) -> Form:
        """Return the fields of a form that shows these values, and remembers them."""
        if self.form:  # It was submitted, and is shown again with what the visitor has typed.
            return self.form
        form = Form()
        for name, value in stored.items():
            form[name] = value or ""
            form[f"old_{name}"] = value or ""
        return form

    def edits(self, *names: str) -> tuple[Form, tuple[Any, ...]]:
        """Return the edited fields, and the names of those that were emptied.

        Only they are sent, so that an open form does not undo somebody else's change.
        """
        edited = Form({n: self.form[n] for n in names if self.form[n] != self.form[f"old_{n}"]})
        return edited, tuple(name for name, value in edited.items() if not value)

    async def page(self, template: str, **values: Any) -> Response:
        status = 422 if values.get("wrong") else 200
        return await self._with_people(
            partial(self.site.page, self.request, template, status, **values)
        )

    async def seeded_page(self, template: str, wrong: dict[str, str], **values: Any) -> Response:
        status = 422 if wrong else 200
        render = partial(self.site.seeded_page, self.request, template, status, wrong=wrong)
        return await self._with_people(partial(render, **values))

    async def _with_people(self, render: Callable[..., Response]) -> Response:
        """Render a page, ask which of its people have a namesake, and if any has, render it again.

        So no handler has to know whom its template shows.
        """
        shown = Namesakes()
        response = render(namesakes=shown)
        namesakes = await self.namesakes(shown.asked)
        return render(namesakes=namesakes) if namesakes.marks else response

    async def namesakes(self, ids: Iterable[str | None]) -> Namesakes:
        """Ask which of these people have a namesake. Staff see only themselves."""
        people = tuple(sorted({*filter(None, ids)})[: api.MAX_SHOWN_PEOPLE])
        if not (people and self.me.is_admin):
            return Namesakes()
        try:
            marks = (await self.site.ask(api.PortalNamesakes(self.secret, people))).marks
        except NefiaError:  # A change may be made already, and its link is shown only once.
            marks = {each: each for each in people}
        return Namesakes(marks)

    async def who(self, person: Person) -> str:
        """Return a person's name for a notice, as the pages show it."""
        return (await self.namesakes([person.id])).who(person.id, person.name)

    def pages(self, cursor: str | None) -> dict[str, str]:
        """Return the addresses of a list's first and next page, or "" where there is none."""
        query = {key: value for key, value in self.request.query_params.items() if key != "cursor"}
        return {
            "first": f"?{urlencode(query)}" if self.cursor else "",
            "next": f"?{urlencode(query | {'cursor': cursor})}" if cursor else "",
        }

    async def person(self, person_id: str) -> PersonDetail:
        """Return the person with this id, and never somebody who only has it as their name.

        The daemon looks for a name if nobody has the id. Staff choose their own names, and could
        take the id of a deleted guest whose page is still open.
        """
        detail = await self.site.ask(PortalPerson(person_id, secret=self.secret))
        if detail.person.id != person_id:
            raise api.refusal("no_such_person")
        return detail

    async def groups(self) -> list[str]:
        return (await self.site.ask(api.PortalGroups(self.secret))).groups

    async def warnings(self) -> tuple[str, ...]:
        """Return what an administrator should know before a file is handed out."""
        return (await self.site.ask(api.PortalOverview(self.secret))).warnings

    # The fields that several forms have. Each raises Invalid.

    def name(self, most: int) -> str:
        name = "-".join(self.form["name"].split())
        if not 0 < len(name) <= most:
            raise Invalid("name", f"Enter a name of up to {most} characters.")
        return name

    def expires(self) -> Duration | None:
        """Return the time until the last minute of the chosen day."""
        if not self.form["expires"]:
            return None
        try:
            end = self.times.on_day(self.form["expires"], time(23, 59))
        except ValueError:
            raise Invalid("expires", "Enter a date, such as 2030-12-31.") from None
        left = end - datetime.now(UTC)
        if left.days < 0:
            raise Invalid("expires", "This day is over. Choose today or a later day.")
        if left.days > MAX_ACCESS_DAYS:
            raise Invalid("expires", "This day is too far away. Check the year.")
        return Duration(f"{int(left.total_seconds()) + 1}s")


Handler: TypeAlias = Callable[[Visit], Awaitable[Response]]


def fact_of(texts: Iterable[str]) -> str:
    """Return a short text by which a form remembers a list of any length."""
    return sha256(json.dumps(sorted(texts)).encode()).hexdigest()


def signed(handler: Handler) -> Callable[[Site, Request], Awaitable[Response]]:
    """Require a sign-in, and its CSRF token in a form. What it allows is up to the daemon."""

    async def endpoint(site: Site, request: Request) -> Response:
        secret = site.cookie(request, SIGN_IN)
        if not is_secret(secret):
            raise api.refusal("signed_out")
        form = await site.signed_form(request) if request.method == "POST" else Form()
        me = await site.ask(api.PortalMe(secret))
        request.state.me = me
        return await handler(Visit(site, request, secret, me, form))

    return endpoint
