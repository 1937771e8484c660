"""Takes the documentation's console screenshots, console-light.png and console-dark.png, from a running demo.

    PYTHONPATH=tests tests/.venv/bin/python -m console.pictures docs/images
"""

import sys
import time
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

from console.browser import CHROMIUM, FLAGS
from console.demo import Demo
from support.settings import BINARY

# Long enough to fill the charts' initial 60-second window.
WARM_UP_S = 60


def take(binary, chromium, flags, folder):
    folder.mkdir(parents=True, exist_ok=True)
    demo = Demo(binary)
    demo.start()
    try:
        with sync_playwright() as driver, driver.chromium.launch(executable_path=chromium, args=flags) as browser:
            # A live tail gives the charts a subscriber.
            browser.new_page().goto(f"http://{demo.address}/#/streams/trades/tail")
            time.sleep(WARM_UP_S)
            for scheme in ("light", "dark"):
                with browser.new_context(viewport={"width": 1440, "height": 900}, color_scheme=scheme) as context:
                    page = context.new_page()
                    page.goto(f"http://{demo.address}/")
                    expect(page.locator("#connection")).to_have_text("live", timeout=15_000)
                    page.wait_for_timeout(4_000)
                    path = folder / f"console-{scheme}.png"
                    page.screenshot(path=path)
                    print(path)
    finally:
        demo.kill()
        demo.folder.cleanup()


if __name__ == "__main__":
    take(BINARY, CHROMIUM, FLAGS, Path(sys.argv[1]))
