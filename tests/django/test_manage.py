"""The recipe for development: ``manage.py postroom run --reload`` with Django's ``runserver`` among its programs."""

import os
import shutil
import socket
import sys
import time
from pathlib import Path

import httpx
import pytest

from testbed.rabbit import free_ports
from testbed.waiting import TIMEOUT, eventually
from tests.cli.supervise.supervised_processes import wait_for_exit
from tests.django.sites import PROJECT, Site

SETTINGS = """
SECRET_KEY = "for tests"
DEBUG = True
ROOT_URLCONF = "conf.urls"
INSTALLED_APPS = ["postroom.django"]
TEMPLATES = [{{"BACKEND": "django.template.backends.django.DjangoTemplates", "DIRS": ["templates"]}}]
POSTROOM = {{"PROGRAMS": {{"web": "python manage.py runserver 127.0.0.1:{port}"}}}}
"""

URLS = """
import os
from django.http import HttpResponse
from django.shortcuts import render
from django.urls import path

urlpatterns = [
    path("", lambda request: render(request, "page.html", {{"view": "{view}"}})),
    path("processes", lambda request: HttpResponse(f"{{os.getpid()}} {{os.getppid()}}")),
]
"""


def shows(url: str, text: str, file: Path) -> bool:
    """Touches the file for as long as the page is old, because Django misses a change before its first look."""
    try:
        if httpx.get(url, timeout=TIMEOUT).text == text:
            return True
    except httpx.TransportError:
        return False
    os.utime(file)
    time.sleep(0.5)
    return False


@pytest.mark.slow
def test_runserver_reloads_views_and_templates_and_stops_with_the_rest(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}/"
    urls, template = tmp_path / "conf/urls.py", tmp_path / "templates/page.html"
    urls.parent.mkdir()
    template.parent.mkdir()
    shutil.copy(PROJECT / "manage.py", tmp_path)
    (tmp_path / "conf/settings.py").write_text(SETTINGS.format(port=port))
    urls.write_text(URLS.format(view="old view"))
    template.write_text("{{ view }}, old template")

    command = (sys.executable, "manage.py", "postroom", "run", "--reload")
    with Site(tmp_path).running(*command, cwd=tmp_path):
        eventually(lambda: shows(url, "old view, old template", template))
        template.write_text("{{ view }}, new template")
        eventually(lambda: shows(url, "old view, new template", template))
        urls.write_text(URLS.format(view="new view"))
        eventually(lambda: shows(url, "new view, new template", urls))
        server_and_reloader = [int(pid) for pid in httpx.get(f"{url}processes", timeout=TIMEOUT).text.split()]

    assert wait_for_exit(server_and_reloader)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port))
    assert "is started again" not in (tmp_path / "log").read_text()
