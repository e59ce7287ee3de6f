"""Small helpers without knowledge of Raft."""
