"""The state machine of group 0, the catalog: nodes, databases, placement, users and backup schedules."""
