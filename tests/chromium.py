"""The browser of this machine, and how it is kept from asking anybody but the page."""

from __future__ import annotations

import shutil

NAMES = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
"""The shell has the same engine, and opens a tab in a third of the time."""
CHROMIUM = next(filter(None, map(shutil.which, NAMES)), None)
"""None if this machine has no browser."""
QUIET = (
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)
