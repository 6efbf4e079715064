"""The kinds of collections: which options a collection can have, and what a read of a view means.

    options   the table of options, their checks, and how they change
    views     the definition of a view, and the pipeline that reads through it

A capped collection has an order of its own: `statemachine.capped` keeps it, and `query.plans.insertion_order` reads it.
A time series and a clustered collection are ordinary collections with a rule and an expiry.
"""
