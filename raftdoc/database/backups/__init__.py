"""What the cluster does for backups. The backups themselves are taken by `tools.backup`.

schedules   stores the backup schedules in the catalog
options     the settings and the status of a schedule, and which destinations are allowed
restores    records the progress of a restore, and computes checksums to compare
"""
