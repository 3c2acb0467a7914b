"""Runs a small shop, and renews the manual's picture of the dashboard: ``python -m tools.screenshots``.

The picture uses the fonts Inter and JetBrains Mono if they are installed."""

import argparse
import re
import shutil
import time
from itertools import product
from pathlib import Path
from typing import Literal

from playwright.sync_api import Page, sync_playwright

from testbed.rabbit import free_ports
from testbed.scene import ROOT, scene, until
from testbed.waiting import TIMEOUT

APP = "tools.pictured_shop"
SCHEMES: tuple[Literal["light", "dark"], ...] = ("light", "dark")
PAGES = {
    "overview": "",
    "queue": "queue/charge_card/",
    "waiting": "queue/remind_of_cart/waiting/",
    "flow": "queue/fulfil_order/flow/?id=order-4704",
    **{name: f"{name}/" for name in ("search", "dead", "flows", "schedules", "consumers", "audit")},
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=15, help="how long the shop runs first; by default 15")
    parser.add_argument("--all", type=Path, metavar="FOLDER", help="also save the main pages there, in four forms")
    args = parser.parse_args()
    with scene("sqlite") as here, sync_playwright() as playwright:
        (port,) = free_ports(1)
        command = ("-m", "postroom")
        here.start(*command, "worker", "--app", APP, POSTROOM_RELEASE="v2.15.0")
        here.start("-c", f"import {APP} as shop; shop.sell()")
        time.sleep(30 * args.minutes)
        here.start(*command, "pause", "print_label", "--reason", "the printer is jammed", "--app", APP)
        time.sleep(30 * args.minutes)
        here.start(*command, "dashboard", "--listen", str(port), "--app", APP)
        assert until(lambda: "token=" in here.log(), TIMEOUT), here.log()[-4000:]
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium-headless-shell"))
        page = browser.new_page(viewport={"width": 1560, "height": 1200}, device_scale_factor=1.5)
        page.goto(re.findall(r"http\S+token=\S+", here.log())[0])
        time.sleep(5)  # the dashboard reads the metrics in the background
        page.goto(f"http://127.0.0.1:{port}/?period=15min")
        page.screenshot(path=ROOT / "docs/images/dashboard.png")
        if args.all:
            _save_all(page, f"http://127.0.0.1:{port}/", args.all)


def _save_all(page: Page, base: str, folder: Path) -> None:
    for (name, address), width, scheme in product(PAGES.items(), (1440, 390), SCHEMES):
        page.set_viewport_size({"width": width, "height": 1000})
        page.emulate_media(color_scheme=scheme)
        page.goto(base + address)
        page.screenshot(path=folder / f"{name}-{width}-{scheme}.png")


if __name__ == "__main__":
    main()
