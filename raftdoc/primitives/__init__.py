"""Small value formats and formulas that several layers need.

type_tags      the Extended JSON tags of values for which JSON has no type
uuids          generates UUIDv7
durations      parses and formats durations such as `90m`
key_scale      interpolates between byte keys
backoff        exponential backoff between attempts
batching       splits items into batches by count and size
shared_budget  limits that one database or user cannot exhaust for the others
records        objects that are cheap enough to build for every request; wraps msgspec
generated      compiles generated Python source into functions
"""
