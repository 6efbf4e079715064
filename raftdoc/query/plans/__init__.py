"""The access paths of a collection, the choice between them, and their execution.

Planning, from a filter to a `plan`:
- `intervals`, `bounds`, `expr_bounds`, `conjuncts`   the values that conditions allow
- `implication`, `paths_read`, `key_filter`           which documents an index contains, and what its keys can decide
- `restrictions`                                      the allowed values, for indexes with computed keys
- `orders`                                            how an index provides a sort order
- `requirements`, `access`, `unions`, `costs`, `planner`    the candidate plans, and the choice between them
- `cache`                                             the chosen plans by the shape of their queries

Execution, from ranges to rows:
- `entries`, `first_entries`, `key_fields`            entries in chunks, one for each document
- `index_order`, `sorted_ids`                         entries in the order that the plan promises
- `execute`, `fetch`, `race`, `counters`              fetching and testing documents
- `insertion_order`                                   reads in insertion order
- `position_token`                                    where a page ends
- `inline_cost`                                       whether a plan may run on the event loop

Where to find the logic for:

- which conditions become index ranges: `conjuncts.conjuncts_of`, `plan_by_index` in `access`
- whether an index provides an order: `orders.find_scan_order`
- which index a query uses: `planner.find_best_plans`, called by `reads.find.choose_find_plans`
- when a cached plan is replaced: `cache.PlanReuse.replan_if_misjudged`
"""
