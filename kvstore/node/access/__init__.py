"""Decides who may log in, with which permissions (ACL)."""
