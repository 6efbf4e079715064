"""Projections: the fields of a document that are returned.

projection   `parse_projection`, and its application to a document: the entry point
parser       from a specification to a tree; it decides which projections are valid
tree         the parsed form
"""
