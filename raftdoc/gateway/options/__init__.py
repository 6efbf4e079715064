"""Parses and translates command options. Nothing here accesses the database.

unsupported  options and commands that are rejected, each with an alternative
ignored      options that are accepted and have no effect
field_types  the types of options
concerns     validates read and write concerns
read_preferences  whether a read may be stale
collection_options, time_series
             the options of `create` and `collMod`
collations   converts collations between MongoDB's form and raftdoc's
variables    substitutes the variables of `let`
index_names  the index names that drivers derive from fields
shard_keys            the keys of `shardCollection`
index_specifications  converts the options and keys of indexes, in both directions
text_indexes          converts the options that are specific to text indexes
search_indexes        the definitions of search indexes
search_mappings       the definitions of search indexes for `$search`
index_bounds          expresses the restrictions of a hint, `min` and `max` as filter conditions
drivers      workarounds for particular drivers
"""
