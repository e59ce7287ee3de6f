"""Makes a program report a missing dependency in one sentence. Import this before anything else."""

from __future__ import annotations

from kvstore.startup import install_startup_excepthook

install_startup_excepthook()
