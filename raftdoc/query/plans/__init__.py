"""The access paths of a collection, the choice between them, and their execution.

Planning, from a filter to a `plan`:
- `intervals`, `bounds`, `expr_bounds`, `conjuncts`   the values that conditions allow
- `implication`, `paths_read`, `key_filter`           what an index has, and what its keys decide
- `restrictions`                                      these values, for indexes that compute their keys
- `orders`                                            how an index gives an order
- `requirements`, `access`, `unions`, `costs`, `planner`    the plans, and which one is taken

Execution, from ranges to rows:
- `entries`, `first_entries`, `key_fields`            entries in chunks, one for each document
- `index_order`, `sorted_ids`                         the same in the promised order
- `execute`, `race`, `counters`                       documents are fetched and tested
- `insertion_order`                                   the order of a capped collection
- `position_token`                                    where a page ends
- `inline_cost`                                       whether all this may run on the event loop

Where it is decided:
- which conditions give ranges of an index: `conjuncts.conjuncts_of`, `by_index` in `access`
- whether an index gives an order: `orders.order_of`
- which index a query uses: `planner.best`, called by `reads.find.choose`
"""
