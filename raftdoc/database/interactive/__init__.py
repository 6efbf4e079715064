"""The errors of interactive transactions."""
