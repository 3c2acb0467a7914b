"""Errors of built scripts, in Chromium: each page shows the line that was written."""

import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
import pytest
from django.core.management import call_command
from ecma426.codec import encode
from ecma426.model import Mapping
from playwright.sync_api import Route, sync_playwright

from postroom.processors.errors import collect
from postroom.processors.errors.models import ErrorSample, SourceMap
from postroom.processors.errors.queues import Report
from testbed.waiting import TIMEOUT

pytestmark = pytest.mark.browser

KEY = "3f0c9d1e7a"
FAILED = "  return order.product.price; // a comment"
PRICES = f"export function price(order) {{\n{FAILED}\n}}\n"
BUILT = "function a(b){return b.c.d}a({});"
LIBRARY = "85314830-023f-4cf1-a267-535f4e37bb17"
OWN = "0f8a5b1c-7d2e-4c3f-9a41-6b5d4e3f2a1b"
TELLS = (
    "!function(){try{var e=window,n=(new e.Error).stack;n&&(e._sentryDebugIds=e._sentryDebugIds||{},"
    f'e._sentryDebugIds[n]="{LIBRARY}",e._sentryDebugIdIdentifier="sentry-dbid-{LIBRARY}")}}catch(e){{}}}}();'
)
REPORT = """
addEventListener("error", ({ message, filename, lineno, colno }) => {
  // As Sentry's library does it: a script's last id counts.
  const ids = Object.entries(window._sentryDebugIds ?? {}).filter(([stack]) => stack.includes(filename));
  const images = ids.slice(-1).map(([, debug_id]) => ({ type: "sourcemap", code_file: filename, debug_id }));
  const frames = [{ filename, function: "a", lineno, colno, in_app: true }];
  const event = { exception: { values: [{ type: "TypeError", value: message, stacktrace: { frames } }] } };
  const lines = [{}, { type: "event" }, { ...event, platform: "javascript", debug_meta: { images } }];
  fetch("/errors/api/1/envelope/?sentry_key=KEY", { method: "POST", body: lines.map(JSON.stringify).join("\\n") });
});
"""


@pytest.fixture
def failing_lines(
    live_server: Any, postroom: Any, settings: Any, tmp_path: Path
) -> Iterator[Callable[..., list[str]]]:
    """Loads scripts of ``tmp_path`` in a browser, and returns the lines that the pages of their errors show."""
    settings.ERRORS_KEY = KEY

    def visit(scripts: list[str], start: str) -> None:
        def fulfill(route: Route) -> None:
            if name := route.request.url.partition("/built/")[2]:
                route.fulfill(path=tmp_path / name, content_type="text/javascript")
            else:
                tags = "".join(f'<script type="module" src="{script}"></script>' for script in scripts)
                page = f"<!doctype html><script>{start.replace('KEY', KEY)}</script>{tags}"
                route.fulfill(body=page, content_type="text/html")

        left = iter(range(len(scripts)))
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(executable_path=shutil.which("chromium-headless-shell"))
            page = browser.new_page()
            page.route("**/built/**", fulfill)
            with page.expect_response(
                lambda response: "/envelope/" in response.url and next(left) == len(scripts) - 1,
                timeout=TIMEOUT * 1000,
            ):
                page.goto(f"{live_server.url}/built/")
            browser.close()

    def show(scripts: list[str], start: str = "") -> list[str]:
        with ThreadPoolExecutor(1) as thread:  # playwright runs an event loop, which Django does not like in this one
            thread.submit(visit, scripts, start).result()
        collect.publish_errors()
        postroom.drain()
        reports = [msgspec.json.decode(sample.report, type=Report) for sample in ErrorSample.objects.all()]
        return [report.exceptions[-1].frames[-1].failing_line for report in reports]

    yield show
    collect._public.reset()


def test_the_lines_that_were_written_are_shown(failing_lines: Callable[..., list[str]], tmp_path: Path) -> None:
    builds = {  # what stands above and below the code, and in the original source
        "plain": ("", "", ""),
        "hashbang": ("#!/usr/bin/env node\n", "", ""),
        "comment": ("", f"\n//# debugId={LIBRARY}\n//# sourceMappingURL=app.js.map", ""),
        "comment_of_a_library": (f"//# debugId={LIBRARY}\n", "\n//# sourceMappingURL=app.js.map", ""),
        "last_comment_of_a_library": ("", f"\n//# debugId={LIBRARY}\n", f"//# debugId={LIBRARY}"),
        "told": (f"{TELLS}\n".replace(LIBRARY, OWN), "", ""),
        "told_by_a_library": (f"{TELLS}\n", "", TELLS),
    }
    for name, (above, below, source) in builds.items():
        script = tmp_path / f"{name}.js"
        script.write_text(f"{above}{BUILT}{below}")
        places = [Mapping(above.count("\n"), BUILT.index("b.c"), f"{name}.ts", 1, 9)]
        content = {**encode(places), "sourcesContent": [PRICES + source]}
        script.with_name(f"{name}.js.map").write_text(json.dumps(content))
    for _ in range(2):  # the second time, they have their ids
        call_command("store_source_maps", str(tmp_path), verbosity=0)
    assert SourceMap.objects.count() == len(builds), "none shares the id of the library"
    assert failing_lines([f"{name}.js" for name in builds], REPORT) == [FAILED] * len(builds)


@pytest.mark.django_db
def test_scripts_keep_their_first_line_and_their_directives(tmp_path: Path) -> None:
    script = tmp_path / "tool.mjs"
    script.write_bytes(b"#!/usr/bin/env node\r\n/* a licence */ 'use strict';\r\nf()\r\n")
    script.with_name("tool.mjs.map").write_text(json.dumps(encode([Mapping(2, 0, "tool.ts", 0, 0)])))
    call_command("store_source_maps", str(tmp_path), verbosity=0)
    first, second, *others = script.read_bytes().split(b"\n")
    assert first == b"#!/usr/bin/env node\r"
    assert second.startswith(b"'use strict';!function")
    assert others[:2] == [b"/* a licence */ 'use strict';\r", b"f()\r"]


MAIN = """
import * as Sentry from "@sentry/browser";
import { price } from "./prices.js";
Sentry.init({ dsn: location.origin.replace("://", "://KEY@") + "/errors/1" });
price({});
"""
BUILDS = {
    "rollup": "rollup main.js -d out -p node-resolve --sourcemap --sourcemapDebugIds",
    "vite": "vite build --outDir out --sourcemap",
    "esbuild": "esbuild main.js --bundle --minify --sourcemap --outdir=out --entry-names=[name]-[hash]",
}


@pytest.fixture(scope="session")
def bundlers(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the newest bundlers and Sentry's library."""
    folder = tmp_path_factory.mktemp("npm")
    (folder / "package.json").write_text('{"private": true, "type": "module"}')
    packages = ["@sentry/browser", "rollup", "@rollup/plugin-node-resolve", "vite", "esbuild"]
    subprocess.run(["npm", "install", "--no-audit", "--no-fund", *packages], cwd=folder, check=True)
    return folder


@pytest.mark.slow  # installs the newest bundlers with npm; the tests above have prepared builds
@pytest.mark.parametrize("bundler", BUILDS)
def test_source_maps_of_real_bundlers_locate_the_failing_line(
    bundler: str, bundlers: Path, failing_lines: Callable[..., list[str]], tmp_path: Path
) -> None:
    shutil.rmtree(bundlers / "out", ignore_errors=True)
    (bundlers / "prices.js").write_text(PRICES)
    (bundlers / "main.js").write_text(MAIN.replace("KEY", KEY))
    (bundlers / "index.html").write_text('<!doctype html><script type="module" src="./main.js"></script>')
    path = f"{bundlers}/node_modules/.bin:{os.environ['PATH']}"
    subprocess.run(BUILDS[bundler].split(), cwd=bundlers, env={**os.environ, "PATH": path}, check=True)
    shutil.copytree(bundlers / "out", tmp_path, dirs_exist_ok=True)
    call_command("store_source_maps", str(tmp_path), verbosity=0)
    (script,) = tmp_path.rglob("*.js")
    assert failing_lines([str(script.relative_to(tmp_path))]) == [FAILED]
