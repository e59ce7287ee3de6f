"""Authentication and access control lists (ACL)."""
