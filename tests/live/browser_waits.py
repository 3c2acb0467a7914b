"""Waits for conditions in a browser."""

from playwright.sync_api import Page


def until(page: Page, condition: str, arg: object = None) -> None:
    """``page.wait_for_function``, which would ask at each frame, and so have the browser draw all the time."""
    page.wait_for_function(condition, arg=arg, polling=50)


BLOCKED = {
    "websocket": "",
    "stream": "window.WebSocket = undefined;",
    "poll": "window.WebSocket = undefined; TextDecoder.prototype.decode = () => { throw new Error('no stream') };",
}
