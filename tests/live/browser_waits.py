"""Waits for conditions in a browser."""

from playwright.sync_api import Page


def until(page: Page, condition: str, arg: object = None) -> None:
    """Waits until a JavaScript condition is true.

    It polls on a timer, because Playwright's default of every animation frame keeps the browser drawing.
    """
    page.wait_for_function(condition, arg=arg, polling=50)


BLOCKED = {
    "websocket": "",
    "stream": "window.WebSocket = undefined;",
    "poll": "window.WebSocket = undefined; TextDecoder.prototype.decode = () => { throw new Error('no stream') };",
}
"""For each transport, a script that forces it by disabling the transports that the client prefers."""
