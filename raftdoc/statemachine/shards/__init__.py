"""What the groups of a sharded database serve, and how its shards follow the primary shard."""
