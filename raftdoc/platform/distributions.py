"""Checks which distribution is installed: `raftdoc`, or `raftdoc-client`, which contains a subset of its files."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from typing import Final

from raftdoc.errors import InvalidSettings

SERVER_HINT: Final = (
    "the server is not installed, only raftdoc-client. Install raftdoc from the same repository and version: "
    '`pip install .` in a clone, or `pip install "raftdoc @ git+URL"`'
)
SITE_PACKAGES: Final = Path(__file__).parents[2]


def has_server() -> bool:
    return find_spec("raftdoc.server") is not None


def reject_mixed_versions(site_packages: Path = SITE_PACKAGES) -> None:
    """Reject an installation that mixes `raftdoc` and `raftdoc-client` of different versions.

    Installers let the two distributions overwrite each other's files. The shared files include the document encoding,
    so a mixed node could store different bytes from the other replicas.

    Raises:
        InvalidSettings: both distributions are installed, in different versions.
    """
    versions = {
        path.stem.partition("-")[2]
        for name in ("raftdoc", "raftdoc_client")
        for path in site_packages.glob(f"{name}-*.dist-info")
    }
    if len(versions) > 1:
        raise InvalidSettings(
            f"raftdoc and raftdoc-client share files, but their versions differ ({' and '.join(sorted(versions))}): "
            "uninstall both, and install raftdoc again"
        )
