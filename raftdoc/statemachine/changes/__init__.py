"""The change log of a group: what feeds read, and what optimistic transactions are validated against."""
