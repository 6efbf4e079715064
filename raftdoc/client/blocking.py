"""All classes of the blocking client. They are defined in separate modules, so that `Client` can be imported alone."""

from __future__ import annotations

from raftdoc.client.blocking_client import Client, ClientView, ClusterMethods
from raftdoc.client.blocking_handles import (
    Collection,
    Cursor,
    Database,
    Download,
    PipelineCursor,
    Tables,
    Transaction,
    TransactionCollection,
    Watch,
)
from raftdoc.client.facades import Facade
from raftdoc.client.portal import CopiedPortal, LoopThread, Portal

__all__ = [
    "Client",
    "ClientView",
    "ClusterMethods",
    "Collection",
    "CopiedPortal",
    "Cursor",
    "Database",
    "Download",
    "Facade",
    "LoopThread",
    "PipelineCursor",
    "Portal",
    "Tables",
    "Transaction",
    "TransactionCollection",
    "Watch",
]
