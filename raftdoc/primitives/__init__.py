"""Small value formats and formulas that both the client and the server need.

type_tags  the Extended JSON tags of values for which JSON has no type
uuids      generates UUIDv7
durations  parses and formats durations such as `90m`
key_scale  interpolates between byte keys
backoff    exponential backoff between attempts
"""
