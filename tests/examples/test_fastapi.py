"""The example assistant: in a test of its own, and started with its one command in a browser."""

import importlib.util
import os
import shutil
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from postroom.core.runtime import runtime
from testbed.rabbit import free_ports
from testbed.waiting import CHILD_ENVIRONMENT, TIMEOUT, eventually

EXAMPLE = Path(__file__).parents[2] / "examples" / "assistant"
QUESTION = {"text": "Why?", "api_key": "blue-teapot-77"}
ANSWER = "With the key that ends in 77, my considered answer is forty-two."


@pytest.fixture
def folder(tmp_path):
    for name in ("app.py", "page.html"):
        shutil.copy(EXAMPLE / name, tmp_path)
    return tmp_path


@pytest.fixture
def client(folder, monkeypatch):
    from fastapi.testclient import TestClient  # Each process imports all tests, and only one runs these.

    spec = importlib.util.spec_from_file_location("app", folder / "app.py")
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "app", module)
    snapshot = runtime.swap(runtime.current().copy())
    spec.loader.exec_module(module)
    yield TestClient(module.app)
    module.log.removeHandler(module.handler)
    runtime.swap(snapshot)


@pytest.mark.slow
def test_the_example_is_tested_without_a_broker(client, postroom):
    answer_id = client.post("/acme/questions", json=QUESTION).json()
    events = client.get(f"/acme/answers/{answer_id}").text
    assert 'data: "forty-two. "' in events
    assert events.endswith("event: done\ndata: null\n\n")
    assert client.get(f"/globex/answers/{answer_id}").text == "event: failed\ndata: null\n\n"

    assert client.put("/acme/digest", json={"hour": 7, "timezone": "Mars"}).status_code == 422
    client.put("/acme/digest", json={"hour": 7, "timezone": "Asia/Tokyo"})
    postroom.drain()
    assert client.get("/acme/digest").json()["every"] == "0 7 * * * Asia/Tokyo"
    assert client.get("/globex/digest").json() is None


@pytest.fixture
def site(folder):
    port, log = free_ports(1)[0], folder / "log"
    environment = {name: value for name, value in os.environ.items() if name != "POSTROOM_BROKER"}
    environment |= CHILD_ENVIRONMENT | {"PORT": str(port)}
    command = [sys.executable, "-m", "postroom", "run", "--app", "app"]
    with (
        log.open("w") as file,
        subprocess.Popen(command, cwd=folder, env=environment, stdout=file, stderr=file) as run,
    ):
        try:
            eventually(lambda: "Uvicorn running" in log.read_text(), log.read_text)
            yield f"http://127.0.0.1:{port}"
        finally:
            run.terminate()
            assert run.wait(TIMEOUT) == 0


@pytest.mark.slow
def test_the_example_works_in_a_browser(site, folder, browser):
    from playwright.sync_api import expect

    expect.set_options(timeout=TIMEOUT * 1000)
    page = browser.new_context(timezone_id="Asia/Tokyo").new_page()
    page.goto(site)
    page.get_by_label("API key").fill(QUESTION["api_key"])
    page.get_by_label("Question").fill("Why?")
    page.get_by_role("button", name="Ask").click()
    expect(page.locator("#answer")).to_contain_text("You asked")
    page.reload()
    expect(page.locator("#state")).to_have_text("Done.")
    expect(page.locator("#answer")).to_have_text(f"You asked: Why? {ANSWER}")

    page.get_by_label("API key").fill(QUESTION["api_key"])
    page.get_by_label("Question").fill("Are you flaky?")
    page.get_by_role("button", name="Ask").click()
    expect(page.locator("#answer")).to_have_text(f"You asked: Are you flaky? {ANSWER}")

    page.get_by_role("button", name="Schedule").click()
    expect(page.locator("#next")).to_contain_text("7:00:00 AM (0 7 * * * Asia/Tokyo)")
    page.get_by_role("button", name="Stop").click()
    expect(page.locator("#next")).to_have_text("No digest is scheduled.")

    log = (folder / "log").read_text()
    assert "the model has hung up" in log
    assert "tenant=acme request=" in log
    assert not any(QUESTION["api_key"].encode() in path.read_bytes() for path in folder.iterdir() if path.is_file())
    assert httpx.get(f"{site}/initech/digest").status_code == 422
