"""Databases with parts: what needs more than one of their groups.

operations   which groups do an operation, and what their results make together
primary      what the home group decides: collections, and what callers' own keys belong to
queries      each part does its share, and the answers are merged       pending   writes that a read is to see
bulks        each group gets its documents                              updates   an update of many documents
feeds        what all parts tell, joined                                sizes     how large documents are, about
"""
