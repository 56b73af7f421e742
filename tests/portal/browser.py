"""Just enough of a browser to use the portal's pages through ASGI: cookies, links and forms."""

from base64 import b64decode
from html.parser import HTMLParser
from urllib.parse import urljoin

import httpx2
from attrs import Factory, define, field


@define
class Element:
    tag: str
    attrs: dict[str, str]
    form: Element | None
    text: str = ""
    fields: dict[str, str | None] = Factory(dict)
    """A checkbox that is not ticked has None, and is not sent."""
    row: Element | None = field(default=None, eq=False, repr=False)
    """The row of a table that it is in."""
    within: Element | None = field(default=None, eq=False, repr=False)
    """Its parent."""


class Page(HTMLParser):
    def __init__(self, response: httpx2.Response) -> None:
        super().__init__()
        self.response, self.status, self.url = response, response.status_code, str(response.url)
        self.elements: list[Element] = []
        self._open: list[Element] = []
        self.feed(response.text)

    def handle_starttag(self, tag, attrs):
        form = next((each for each in self._open if each.tag == "form"), None)
        element = Element(tag, {name: value or "" for name, value in attrs}, form)
        element.row = next((each for each in self._open if each.tag == "tr"), None)
        element.within = self._open[-1] if self._open else None
        self.elements.append(element)
        if element.attrs.get("type") == "checkbox":
            is_ticked = "checked" in element.attrs
            form.fields[element.attrs["name"]] = element.attrs["value"] if is_ticked else None
        elif tag in ("input", "select", "textarea") and form:
            form.fields[element.attrs["name"]] = element.attrs.get("value", "")
        if tag not in ("input", "meta", "link", "img", "br"):
            self._open.append(element)

    def handle_endtag(self, tag):
        assert self._open.pop().tag == tag

    def handle_data(self, data):
        for each in self._open:
            each.text += data

    def all(self, tag: str = "", **attrs: str) -> list[Element]:
        found = [each for each in self.elements if tag in ("", each.tag)]
        return [each for each in found if attrs.items() <= each.attrs.items()]

    def one(self, tag: str = "", **attrs: str) -> Element:
        [found] = self.all(tag, **attrs)
        return found

    def named(self, tag: str, name: str) -> list[Element]:
        return [e for e in self.all(tag) if e.attrs.get("aria-label", e.text.strip()) == name]

    @property
    def text(self) -> str:
        return " ".join(self.one("main").text.split())

    @property
    def rows(self) -> list[str]:
        return [each.text.strip() for each in self.all("th", scope="row")]

    @property
    def wrong(self) -> dict[str, str]:
        """The message for each field that is marked as invalid."""
        fields = [each.attrs for each in self.all(**{"aria-invalid": "true"})]
        return {each["name"]: self.one(id=each["aria-describedby"]).text for each in fields}

    @property
    def file(self) -> str:
        return b64decode(self.one(name="content").attrs["value"], b"-_").decode()

    @property
    def private_key(self) -> str:
        return self.file.partition("PrivateKey = ")[2].partition("\n")[0]


class Browser:
    def __init__(self, app, url: str, address: str = "192.0.2.1") -> None:
        self.url = url
        self.transport = httpx2.ASGITransport(app, client=(address, 40_000))
        self.client = httpx2.AsyncClient(
            transport=self.transport, base_url=url, follow_redirects=True, trust_env=False
        )

    async def open(self, url: str, **headers: str) -> Page:
        return Page(await self.client.get(url, headers=headers))

    async def follow(self, page: Page, link: str) -> Page:
        return await self.open(urljoin(page.url, page.named("a", link)[0].attrs["href"]))

    async def post(self, url: str, fields: dict[str, str]) -> Page:
        return Page(await self.client.post(url, data=fields, headers={"origin": self.url}))

    async def press(self, page: Page, button: str, **typed: str) -> Page:
        """Submit the form of a button. Pressing it again is what a reload does."""
        [pressed] = page.named("button", button)
        form = pressed.form
        assert typed.keys() <= form.fields.keys()
        sent = {name: it for name, it in (form.fields | typed).items() if it is not None}
        return await self.post(urljoin(page.url, form.attrs.get("action", "")), sent)

    async def is_connected(self, page: Page) -> bool:
        """Ask what the page's script asks."""
        answer = await self.client.get(page.one(id="connection").attrs["data-poll"])
        return answer.json()["connected"]
