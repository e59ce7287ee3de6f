"""Operates a cluster from outside, as any program could."""
