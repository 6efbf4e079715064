"""What apply does to documents: puts, deletes, updates in place, and their checks."""
