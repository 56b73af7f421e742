"""An application for tests of the HTTP server."""

from starlette.responses import PlainTextResponse


async def app(scope, receive, send):
    if scope["path"] != "/":
        raise ValueError(scope["path"])
    await PlainTextResponse(f"from {scope['client'][0]}.")(scope, receive, send)
