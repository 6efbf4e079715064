"""What the read commands share.

cursors        open cursors, their limits and their expiry
sizes          collection sizes in the format of $collStats
without_input  pipelines that read no collection
"""
