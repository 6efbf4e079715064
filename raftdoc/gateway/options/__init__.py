"""The meaning of command options. Nothing here accesses the database.

unsupported  options and commands that are rejected, each with an alternative
ignored      options that are accepted and have no effect
field_types  the types of options
concerns     the form of read and write concerns
collection_options, time_series
             the options of `create` and `collMod`
collations   the collations of drivers
variables    substitutes the variables of `let`
index_names  the index names that drivers derive from fields
index_specifications  the options and keys of indexes, in both directions
text_indexes          the same for what only text indexes have
search_indexes        the definitions of search indexes
geo_indexes           the same for indexes of shapes
search_mappings       the definitions of search indexes for `$search`
index_bounds          what a hint, `min` and `max` leave out, as conditions
drivers      workarounds for particular drivers
"""
