"""Makes a program report a missing dependency in one sentence. Import this before anything else."""

from __future__ import annotations

from kvstore.startup import explain_errors

explain_errors()
