"""Reads the forms of the dashboard's pages."""

import re

import httpx


def form_of(page: httpx.Response, **fields: str) -> dict[str, str]:
    (token,) = set(re.findall(r'name="csrfmiddlewaretoken" value="(.+?)"', page.text))
    return {"csrfmiddlewaretoken": token, **fields}
