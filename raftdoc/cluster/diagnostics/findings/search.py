"""Health rules about search indexes, and about the libraries of columns."""

from __future__ import annotations

from collections.abc import Iterator

from raftdoc.cluster.diagnostics.findings.facts import ClusterFacts, Finding
from raftdoc.platform.extras import format_extra_hint


def check_search_index_lag(cluster: ClusterFacts) -> Iterator[Finding]:
    groups = {group.id: group for group in cluster.groups}
    for node, report in cluster.reports.items():
        for id, lag, failure in report.derived:
            if (group := groups.get(id)) is not None:
                yield group.build_finding(
                    "warning",
                    "search_index_lags",
                    f"{group.name} has a search index that lacks {lag:,} documents on {node}.",
                    f"Searches there are slow or fail: {failure}."
                    if failure
                    else "Searches there wait for it. If the number does not fall, write less at a time.",
                    node,
                )


def check_unsegmented_text(cluster: ClusterFacts) -> Iterator[Finding]:
    for database, collection in dict.fromkeys((group.database, name) for group, name in cluster.unsegmented):
        yield Finding(
            "notice",
            "text_index_unsegmented",
            f"The text index of {database}/{collection} does not find words inside its Chinese, Japanese, Korean or "
            "other text without spaces.",
            "Drop the index, and create it again with the option segmented. $text then matches more documents, also "
            "in updates and deletes.",
            database=database,
        )


def check_invalid_vectors(cluster: ClusterFacts) -> Iterator[Finding]:
    for group, names, count in cluster.invalid_vectors:
        index = "a vector index" if names is None else f"the vector index {names[1]} of {names[0]}"
        yield group.build_finding(
            "notice",
            "vectors_invalid",
            f"{group.name} has {count:,} document{'' if count == 1 else 's'} that {index} leaves out.",
            "A vector search never finds them. Each vector must have as many numbers as the index has dimensions, all "
            "finite, and under cosine similarity not all zero. Correct or remove these vectors, or change the index.",
        )


def check_columnar_libraries(cluster: ClusterFacts) -> Iterator[Finding]:
    for node, report in cluster.reports.items():
        if report.lacks_columns:
            yield Finding(
                "notice",
                "columns_missing",
                f"{node} has large collections, but not the libraries for columns.",
                "Reports would be many times faster with them. Set column_bytes_max to 0 to do without, or "
                f"restart the node after you {format_extra_hint('search')}",
                node,
            )
