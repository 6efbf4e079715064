"""Queries over a database of many parts: what each part does, and how the answers are merged. Pure.

    spread = split(asked, parts, moment)            # of a parsed read request
    answers = {part: share of `spread.first`, done by the part}
    spread.merge(answers, context)                  # steps: None is a pause, and at last the answer, or Again

Documents are spread by a hash of their ids, so that every part has some of everything. The answer is the one that a
single part with all the documents gives: the same documents in the same order, the same cursors, the same errors.

- `split`       from a request to a Spread
- `share`       the share of one part, and its answer, as values that a call can carry
- `rows`        the rows of an answer, packed, and merged in the order of their places
- `finds`       pages of documents; `totals`: counts and different values
- `portions`    how much of a page each part is first asked for
- `pipelines`   where a pipeline is cut; `groups`: groups in two halves
- `joined`      other collections, for the stages that run after the merge
- `targets`     the parts that can have the documents of a filter
- `plans`       the plans of one request for several parts
- `lists`       documents by their ids, and those that break the rules of their collection

A share is done over one snapshot of its part. Two parts may answer as of different moments.
"""
