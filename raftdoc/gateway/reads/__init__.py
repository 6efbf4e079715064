"""What the read commands share.

cursors        open cursors, their limits and their expiry
listed_indexes the indexes that drivers see
plan_stages    plans in the format of explain
without_input  pipelines that read no collection
"""
