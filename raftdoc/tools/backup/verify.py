"""Replays whole chains of backups, and compares the result with the cluster's digests."""

from __future__ import annotations

from contextlib import closing

from raftdoc.errors import InvalidId
from raftdoc.tools.backup.archive import BackupArchive, BackupContentMismatch
from raftdoc.tools.backup.chains import BackupChain
from raftdoc.tools.backup.contents import BackupReplayer, describe_digest_mismatch
from raftdoc.tools.backup.records import in_batches


def verify_chain(archive: BackupArchive, chain: BackupChain) -> None:
    """Replay a chain, and compare the result with the cluster's digests at the end of each backup.

    Raises:
        ArchiveError: the message names the corrupt file, or the collections that differ.
    """
    with closing(BackupReplayer()) as contents:
        for backup, records in archive.read_records(chain):
            contents.begin_backup(backup)
            for batch in in_batches(records):
                try:
                    contents.apply_records(batch)
                except InvalidId as error:
                    fault = f"{backup.name} has a record with an id that is not valid: {error.detail}"
                    raise BackupContentMismatch(f"{archive.database}/{fault}", backup) from None
            if detail := describe_digest_mismatch(backup, contents.totals):
                raise BackupContentMismatch(f"{archive.database}/{detail}", backup)
