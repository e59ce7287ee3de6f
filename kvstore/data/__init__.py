"""The data types, their commands, and the storage engine."""
