"""The local Chromium binary, and the flags that turn off its background network requests."""

from __future__ import annotations

import shutil

NAMES = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
"""The headless shell is preferred: it has the same engine, and opens a tab in a third of the time."""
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
