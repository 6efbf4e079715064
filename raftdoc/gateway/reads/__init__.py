"""What the read commands share.

cursors        open cursors, their limits and their expiry
listed_indexes the indexes that drivers see
without_input  pipelines that read no collection
"""
