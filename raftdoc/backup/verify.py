"""Reads backups whole, and compares what they come to with what the cluster had."""

from __future__ import annotations

from raftdoc.backup.archive import Archive, BadContents
from raftdoc.backup.chains import Chain
from raftdoc.backup.contents import Contents
from raftdoc.backup.records import in_batches


def verify(archive: Archive, chain: Chain) -> None:
    """Read a chain to its end, and compare it with what the cluster had at the end of each backup.

    Raises:
        ArchiveFault: names the file that is damaged, or the collections that differ.
    """
    with Contents() as contents:
        for backup, records in archive.records(chain):
            contents.begin(backup)
            for batch in in_batches(records):
                contents.add(batch)
            differing = contents.differences(backup)
            if differing:
                detail = f"{archive.database}/{backup.name} is not what the cluster had: {', '.join(differing)} differ"
                raise BadContents(detail, backup)
