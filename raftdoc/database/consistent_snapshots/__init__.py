"""Cuts: one moment over all groups of a database with parts, without clocks.

    cut = await cuts.take(request, "shop")      the last entry of every group before the moment: `cut.pinned`
    await cuts.read(request, "shop", act)       `act` reads the states of all groups as of one moment

    pins      the states that are kept for requests, on the nodes that led their groups
    holds     what a group does for a cut: hold its writes, keep its state
    coordinator  the steps over all groups, on the node that leads home; and how other nodes ask for it

Everything that was answered before a cut was asked for is in it. If a write is in it, so is every write that was
answered before that one began, in whatever group. A transaction over several groups is in it completely, or not at all.

How it is taken:

1. Each leader holds its writes: they wait in its queue. It answers when all of its log is applied, and no transaction
   over groups has locks there. Meanwhile such transactions can end, but not begin.
2. When *all* have answered, home keeps its state, and lets its writes go. Then the others do the same. A leader
   refuses if its hold has ended in the meantime, or if it may not be the leader any more. Then there is no cut, and the
   next try begins after a pause.

Why like this, with a planted fault for each in the tests:

- Home comes first, because it decides transactions also during a hold. A group that is let go earlier could prepare one
  that is still decided before home's state is kept.
- Nothing is written to a log. A group's state as of an index never changes, so the indexes of a cut are enough to find
  the same moment again: in any replica, in the change log (the changes up to `end_of(index)` of each group), in a
  backup. They are what the `Raftdoc-Index` of an answer as of a cut says.

Requests that wait at the same time share a cut. After each one, writes have 100 ms. A database with one part needs no
cuts: each of its states is one.
"""
