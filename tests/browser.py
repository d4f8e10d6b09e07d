"""Drives headless Chromium over the DevTools protocol."""

from __future__ import annotations

import asyncio
import base64
import itertools
import json
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import aiohttp

from tests.system.nodes import until

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome", "chrome"))), None)
DESKTOP, PHONE = 1216, 390
TIMEOUT_S = 30.0
_FLAGS = (
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync", "--hide-scrollbars",
    "--disable-background-networking", "--disable-component-update", "--disable-dev-shm-usage",
    "--disable-extensions", "--disable-software-rasterizer", "--remote-debugging-port=0",
)  # fmt: skip


@contextmanager
def launch(profile: Path) -> Iterator[str]:
    """Start a browser and yield the URL of its DevTools endpoint."""
    assert CHROMIUM is not None, "Install chromium."
    as_root = ["--no-sandbox"] if hasattr(os, "geteuid") and os.geteuid() == 0 else []
    command = [CHROMIUM, *_FLAGS, *as_root, f"--user-data-dir={profile}", "about:blank"]
    # Crash reports and certificates would go to the home directory, whatever the profile.
    environment = os.environ | {"HOME": str(profile), "XDG_CONFIG_HOME": str(profile)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            port = profile / "DevToolsActivePort"
            until(lambda: port.exists() and "\n" in port.read_text(), "the browser starts")
            yield f"http://127.0.0.1:{port.read_text().split()[0]}"
        finally:
            process.terminate()


@asynccontextmanager
async def open_page(browser: str, url: object, width: int = DESKTOP) -> AsyncIterator[Page]:
    """Load `url` in the browser's tab."""
    async with aiohttp.ClientSession() as session:
        tab = next(tab for tab in await (await session.get(f"{browser}/json")).json() if tab["type"] == "page")
        async with session.ws_connect(tab["webSocketDebuggerUrl"], max_msg_size=0) as socket:
            page = Page(socket)
            await page.call("Runtime.enable")
            await page.call("Emulation.setFocusEmulationEnabled", enabled=True)
            await page.call("Security.setIgnoreCertificateErrors", ignore=True)  # Tests sign their own certificates.
            await page.call("Page.resetNavigationHistory")  # A full history drops entries that Back should reach.
            await page.resize(width)
            await page.call("Page.navigate", url=str(url))
            try:
                yield page
            finally:
                await page.call("Page.navigate", url="about:blank")


class Page:
    """A browser tab. An uncaught exception in its scripts fails the next call."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self._ids = itertools.count()

    async def call(self, method: str, **parameters: Any) -> Any:
        number = next(self._ids)
        await self._socket.send_json({"id": number, "method": method, "params": parameters})
        while (message := await self._socket.receive_json(timeout=TIMEOUT_S)).get("id") != number:
            assert message.get("method") != "Runtime.exceptionThrown", message
        assert "result" in message, message
        return message["result"]

    async def evaluate(self, script: str) -> Any:
        response = await self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in response, response
        return response["result"].get("value")

    async def resize(self, width: int) -> None:
        await self.call(
            "Emulation.setDeviceMetricsOverride", width=width, height=800, deviceScaleFactor=1, mobile=False
        )

    async def wait_for(self, text: str) -> str:
        """Wait until `text` is visible, and return all visible text."""
        now = asyncio.get_running_loop().time
        deadline = now() + TIMEOUT_S
        while text not in (visible := await self.evaluate("document.body?.innerText ?? ''")):
            assert now() < deadline, f"{text!r} is not in {visible!r}"
            await asyncio.sleep(0.02)
        return visible

    async def wait_until(self, condition: str) -> None:
        """Wait until the JavaScript expression `condition` is truthy."""
        now = asyncio.get_running_loop().time
        deadline = now() + TIMEOUT_S
        while not await self.evaluate(f"Boolean({condition})"):
            assert now() < deadline, condition
            await asyncio.sleep(0.02)

    async def reload(self, text: str) -> str:
        """Reload the page, and wait until the new one shows `text`."""
        await self.evaluate("window.isOld = true")
        await self.call("Page.reload")
        await self.wait_until("!window.isOld")
        return await self.wait_for(text)

    async def go_back(self, text: str) -> str:
        await self.evaluate("new Promise(done => { onpopstate = () => done(); history.back(); })")
        return await self.wait_for(text)

    async def is_on_screen(self, selector: str) -> bool:
        """Return whether the center of an element is in the viewport and not covered."""
        return await self.evaluate(f"""{{
            const target = document.querySelector({json.dumps(selector)}), box = target.getBoundingClientRect();
            target.contains(document.elementFromPoint(box.x + box.width / 2, box.y + box.height / 2));
        }}""")

    async def click(self, selector: str) -> None:
        """Scroll to an element and click its center with the mouse."""
        target = f"document.querySelector({json.dumps(selector)})"
        box = await self.evaluate(
            f"{target}.scrollIntoView({{block: 'nearest'}}), {target}.getBoundingClientRect().toJSON()"
        )
        center = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        for kind in ("mousePressed", "mouseReleased"):
            await self.call("Input.dispatchMouseEvent", type=kind, button="left", clickCount=1, **center)

    async def press(self, *keys: str) -> None:
        """Press "Tab", "Enter" or digits on the keyboard."""
        for key in keys:
            code, text = {"Tab": (9, ""), "Enter": (13, "\r")}.get(key) or (ord(key), key)
            await self.call("Input.dispatchKeyEvent", type="keyDown", key=key, windowsVirtualKeyCode=code, text=text)
            await self.call("Input.dispatchKeyEvent", type="keyUp", key=key, windowsVirtualKeyCode=code)

    async def activate(self, selector: str) -> None:
        """Focus an element and press Enter."""
        await self.evaluate(f"document.querySelector({json.dumps(selector)}).focus()")
        await self.press("Enter")

    async def submit(self, **values: str) -> None:
        """Fill in fields by their IDs, and submit their form."""
        for name, value in values.items():
            await self.evaluate(f"document.getElementById('{name}').value = {json.dumps(value)}")
        await self.evaluate(f"document.getElementById('{name}').form.requestSubmit()")

    async def drop(self, path: Path) -> None:
        data = {"items": [], "files": [str(path)], "dragOperationsMask": 1}
        for kind in ("dragEnter", "dragOver", "drop"):
            await self.call("Input.dispatchDragEvent", type=kind, x=100, y=100, data=data)

    async def screenshot(self, down_to: str = "body", scale: float = 1) -> bytes:
        """Return a PNG of the page from its top to just below the element `down_to`."""
        bottom = f"document.querySelector('{down_to}').getBoundingClientRect().bottom + scrollY"
        width, height = await self.evaluate(f"[innerWidth, {bottom}]")
        clip = {"x": 0, "y": 0, "width": width, "height": int(height) + 15, "scale": scale}
        response = await self.call("Page.captureScreenshot", clip=clip, captureBeyondViewport=True)
        return base64.b64decode(response["data"])
