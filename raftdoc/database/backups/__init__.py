"""What the cluster does for backups: it keeps their schedules, and the progress of restores."""
