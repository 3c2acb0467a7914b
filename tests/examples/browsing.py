"""What the tests of the chat do in a browser."""

from playwright.sync_api import Browser, Page, expect

from testbed.waiting import TIMEOUT

expect.set_options(timeout=TIMEOUT * 1000)


def sign_in(browser: Browser, url: str, email: str, **options: object) -> Page:
    page = browser.new_context(**options).new_page()  # type: ignore[arg-type]
    return sign_in_on(page, url, email)


def sign_in_on(page: Page, url: str, email: str) -> Page:
    page.set_default_timeout(TIMEOUT * 1000)
    page.goto(f"{url}sign-in/")
    page.fill("[name=username]", email)
    page.fill("[name=password]", "let-me-in-please")
    page.click("main button")
    page.wait_for_url(lambda address: "sign-in" not in address)
    return page


def say(page: Page, text: str) -> None:
    page.fill("#text", text)
    page.wait_for_load_state()  # Until the page's script has run, Enter begins a new line.
    page.press("#text", "Enter")
