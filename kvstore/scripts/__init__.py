"""Runs Lua scripts."""
