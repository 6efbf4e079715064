"""Updates: computing the next version of a document.

update     `parse_update` and `Update`: the entry point; it decides whether an update may run at apply
paths      the paths of an update, and its array filters
shapes     what is parsed once for all updates with the same operators and paths
tree       all paths as one tree; it decides which paths conflict, and the order of new members
numbers    the operators on one value
arrays     the operators on an array
pipeline   updates that are pipelines
upsert     the document from which an upsert starts
context    the inputs and limits of one application
"""
