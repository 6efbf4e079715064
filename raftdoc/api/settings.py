"""The settings of the HTTP server."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from raftdoc import limits
from raftdoc.http.proxies import Networks
from raftdoc.statemachine.transactions.transaction_limits import LARGE_LIMITS


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpSettings:
    document_bytes_max: int = limits.DOCUMENT_BYTES_MAX
    """The size limit of a document, as sent and as stored."""
    bulk_bytes_max: int = limits.BULK_BYTES_MAX
    bulk_documents_max: int = limits.BULK_DOCUMENTS_MAX
    atomic_bytes_max: int = limits.ATOMIC_BATCH_BYTES_MAX
    transaction_bytes_max: int = LARGE_LIMITS.command_bytes
    request_timeout_ms: int = limits.REQUEST_TIMEOUT_MS
    """The timeout of a request without Raftdoc-Timeout."""
    connections_max: int = limits.HTTP_CONNECTIONS_MAX
    idle_s_max: float = limits.HTTP_IDLE_S_MAX
    """A connection without a request for this long is closed."""
    linger_s_max: float = limits.HTTP_LINGER_S_MAX
    idempotency_retention_ms: int = limits.IDEMPOTENCY_RETENTION_MS
    changes_keep_ms_min: int = limits.CHANGES_KEEP_MS_MIN
    http_names: frozenset[str] = frozenset()
    """The host names that clients may use for a node, in addition to its addresses and `advertised_name`."""
    advertised_name: str = ""
    """The host of the URL that the node advertises."""
    advertised_prefix: str = ""
    """The path prefix of the advertised URL. A request's path may start with it."""
    trusted_proxies: Networks = frozenset()
    """The proxies whose `X-Forwarded-For` is believed."""
    cors_origins: frozenset[str] = frozenset()
    """The origins of the web pages that may use the node. `*` allows all origins."""
    temporary_folder: Path | None = None
    """For temporary files: the data directory. If it is None, they go to the system's temporary folder."""
    audit_file: Path | None = None
    audit: frozenset[str] = frozenset()
    """Which accesses to documents are audited: `read`, `write`, or both."""
    backup_folder: Path | None = None
    """The folder in which scheduled backups may be written, as an alternative to object stores."""
    is_exposed: bool = False
    """Whether other machines can reach the node, so that only raftdoc's own checks keep them out."""
