"""Code shared by the read commands.

aggregates         the stages of a pipeline, prepared once for all requests that repeat them
cursors            open cursors, their limits and their expiry
finds              the options of a find, prepared once for all requests that repeat them
snapshot_sessions  reads with the read concern `snapshot`
without_input      pipelines that read no collection
"""
