"""Server-side support for backups. The backups themselves are taken by `tools.backup`.

schedules   stores the backup schedules in the catalog
options     the settings and status of a schedule, and validation of its destination
restores    records the progress of a restore
"""
