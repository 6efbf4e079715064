"""Secondary indexes: their records, their upkeep on every write, their builds, and reads of their entries."""
