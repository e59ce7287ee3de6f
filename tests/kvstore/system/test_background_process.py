"""A background child process has a lower CPU priority than every node on its machine."""

import os
import subprocess
import sys
from ctypes.util import find_library
from pathlib import Path

import pytest

AUTOGROUP = Path("/proc/self/autogroup")
CHILD = f"""
import os
from kvstore.system.background_process import in_background
with in_background(os.getppid()):
    print(open("{AUTOGROUP}").read(), os.nice(0))
"""


@pytest.mark.slow
@pytest.mark.skipif(not os.access(AUTOGROUP, os.W_OK), reason="needs Linux with autogroups")
@pytest.mark.skipif(os.geteuid() != 0, reason="other users share one write in 0.1 s")
def test_background_process_lowers_only_its_own_cpu_priority() -> None:
    before = AUTOGROUP.read_text()  # empty if the tests run in init's session

    output = subprocess.check_output([sys.executable, "-c", CHILD], text=True)

    group, _, group_niceness, niceness = output.split()
    assert group not in before.split()
    assert int(group_niceness) == 5 and int(niceness) >= 5
    assert AUTOGROUP.read_text() == before


# In this child, seccomp kills the process on setpriority(2), as Debian's unit for Redis does.
FILTERED_CHILD = """
import ctypes, os
from kvstore.system.background_process import in_background
seccomp = ctypes.CDLL("libseccomp.so.2")
seccomp.seccomp_init.restype = ctypes.c_void_p
rules = ctypes.c_void_p(seccomp.seccomp_init(ctypes.c_uint32(0x7FFF0000)))
call = seccomp.seccomp_syscall_resolve_name(b"setpriority")
assert not seccomp.seccomp_rule_add(rules, ctypes.c_uint32(0x80000000), call, 0)
assert not seccomp.seccomp_load(rules)
with in_background(os.getppid()):
    print("worked")
"""


@pytest.mark.slow
@pytest.mark.skipif(not find_library("seccomp"), reason="needs libseccomp")
def test_background_process_runs_where_seccomp_forbids_setpriority() -> None:
    assert subprocess.check_output([sys.executable, "-c", FILTERED_CHILD]) == b"worked\n"
