"""Reads the forms of the dashboard's pages."""

import re

import httpx


def form_of(page: httpx.Response, **fields: str) -> dict[str, str]:
    """Returns the POST data for a form on the page: its CSRF token and the given fields."""
    (token,) = set(re.findall(r'name="csrfmiddlewaretoken" value="(.+?)"', page.text))
    return {"csrfmiddlewaretoken": token, **fields}
