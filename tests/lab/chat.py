"""What a person reads of a hub's alerts."""

import subprocess

from tests.alerts.servers import WebServer
from tests.lab.hub import SERVER
from tests.waiting import at_leisure


class Chat:
    """A channel of all nodes, on the office's server."""

    def __init__(self, hub):
        self._web = hub.server.call(lambda: hub.site.add(WebServer(SERVER)))
        self._heard = 0
        for machine in hub.site.machines:
            subprocess.run(
                machine.argv("alerts", "add"), input=self._web.chat_url, text=True, check=True
            )

    def forget(self):
        self._heard = len(self._web.posts)

    def hears(self, words, seconds=90):
        def matching():
            return [post for post in self._web.posts[self._heard :] if words in post]

        try:
            found = at_leisure(matching, words, seconds)
        except AssertionError as error:
            error.add_note(f"The chat has got: {self._web.posts[self._heard :]}")
            raise
        print(found[0])
        return found[0]
