"""Runs a command under the restrictions of Debian's redis-server.service, without systemd.

    unshare --map-user=999 --keep-caps --mount python debian_unit.py WRITABLE EXEC_PATHS COMMAND...

It changes only its own mount namespace. ``systemd-analyze`` names the system calls of each group.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import resource
import socket
import struct
import subprocess
import sys
from pathlib import Path

UNIT = Path("/lib/systemd/system/redis-server.service")
# Each setting of the unit, and how the test covers it.
IMPOSED = [
    "UMask",
    "LimitNOFILE",
    "ProtectSystem",
    "ProtectHome",
    "ProtectKernelTunables",
    "ProtectControlGroups",
    "ReadWritePaths",
    "ReadWriteDirectories",
    "NoExecPaths",
    "ExecPaths",
    "CapabilityBoundingSet",
    "NoNewPrivileges",
    "User",
    "Group",
    "PrivateUsers",
    "MemoryDenyWriteExecute",
    "RestrictAddressFamilies",
    "SystemCallFilter",
    "SystemCallArchitectures",
    "LockPersonality",
    "RestrictNamespaces",
    "RestrictRealtime",
    "ProtectClock",
    "ProtectHostname",
    "ProtectKernelLogs",
    "ProtectKernelModules",
    "PrivateTmp",
]  # /tmp is read-only here, which is stricter
CHECKED = [
    "Type",
    "ExecStart",
    "PIDFile",
    "TimeoutStopSec",
    "Restart",
    "RuntimeDirectory",
    "RuntimeDirectoryMode",
]
# A node needs no device or other process, makes no set-id file, and has no System V IPC.
NOT_IMPOSED = ["PrivateDevices", "ProtectProc", "RemoveIPC", "RestrictSUIDSGID"]

_ALLOW, _KILL, _FAIL = 0x7FFF0000, 0x80000000, 0x50000
_EQUALS, _MASK_EQUALS = 4, 7
_READ_ONLY, _NO_EXEC = 1, 8
_BIND, _RECURSIVE = 0x1000, 0x4000
_libc = ctypes.CDLL(None, use_errno=True)


class _Comparison(ctypes.Structure):
    _fields_ = (
        *(("arg", ctypes.c_uint), ("op", ctypes.c_int)),
        *(("a", ctypes.c_uint64), ("b", ctypes.c_uint64)),
    )


def read_settings() -> list[tuple[str, str]]:
    lines = UNIT.read_text().partition("[Service]")[2].partition("[Install]")[0].splitlines()
    return [tuple(line.split("=", 1)) for line in lines if line and not line.startswith("#")]


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _set_mount_flags(path: str, added: int, removed: int) -> None:
    attributes = struct.pack("QQQQ", added, removed, 0, 0)
    mount_setattr, at_cwd, at_recursive = 442, -100, 0x8000
    size = ctypes.c_size_t(len(attributes))
    _check(_libc.syscall(mount_setattr, at_cwd, path.encode(), at_recursive, attributes, size))


def _restrict_files(writable: str, executable: list[str]) -> None:
    _set_mount_flags("/", _READ_ONLY | _NO_EXEC, 0)
    exceptions = [*((path, _NO_EXEC) for path in executable), (writable, _READ_ONLY)]
    for name, flag in exceptions:
        path = os.path.realpath(name)
        _check(_libc.mount(path.encode(), path.encode(), None, _BIND | _RECURSIVE, None))
        _set_mount_flags(path, 0, flag)
    os.chdir("/")


def _expand(name: str) -> set[str]:
    if not name.startswith("@"):
        return {name}
    lines = subprocess.check_output(["systemd-analyze", "syscall-filter", name], text=True)
    names = (line.strip() for line in lines.splitlines()[1:])
    return {call for each in names if each and each[0] != "#" for call in _expand(each)}


def _load_filter(default: int, rules: list[tuple]) -> None:
    seccomp = ctypes.CDLL("libseccomp.so.2")
    seccomp.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(seccomp.seccomp_init(ctypes.c_uint32(default)))
    for action, name, *comparison in rules:
        number = seccomp.seccomp_syscall_resolve_name(name.encode())
        compared = (_Comparison * len(comparison))(*comparison)
        if number >= 0:  # this architecture has it
            action = ctypes.c_uint32(action)
            assert not seccomp.seccomp_rule_add_array(
                context, action, number, len(compared), compared
            )
    assert not seccomp.seccomp_load(context)  # which also sets NoNewPrivileges


def _restrict_calls(allowed: set[str]) -> None:
    write_exec, no_access = mmap.PROT_WRITE | mmap.PROT_EXEC, _FAIL | errno.EPERM
    families = set(range(1, 46)) - {socket.AF_UNIX, socket.AF_INET, socket.AF_INET6}
    denied = [
        (no_access, "mmap", (2, _MASK_EQUALS, write_exec, write_exec)),
        (no_access, "mprotect", (2, _MASK_EQUALS, mmap.PROT_EXEC, mmap.PROT_EXEC)),
        *((no_access, name) for name in ("personality", "unshare", "setns")),
        *((_FAIL | errno.EAFNOSUPPORT, "socket", (0, _EQUALS, each, 0)) for each in families),
    ]
    _load_filter(_ALLOW, denied)
    _load_filter(_KILL, [(_ALLOW, name) for name in allowed])


def main() -> None:
    writable, more_paths, *command = sys.argv[1:]
    settings, allowed = read_settings(), set()
    for value in (value for name, value in settings if name == "SystemCallFilter"):
        calls = {call for each in value.lstrip("~").split() for call in _expand(each)}
        allowed = allowed - calls if value.startswith("~") else allowed | calls
    last = dict(settings)
    os.umask(int(last["UMask"], 8))
    files_max = min(int(last["LimitNOFILE"]), resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    _restrict_files(writable, [*last["ExecPaths"].split(), *more_paths.split()])
    for capability in range(64):
        _libc.prctl(24, capability, 0, 0, 0)  # PR_CAPBSET_DROP
    _check(_libc.prctl(47, 4, 0, 0, 0))  # PR_CAP_AMBIENT_CLEAR_ALL
    _restrict_calls(allowed)
    os.execv(command[0], command)


if __name__ == "__main__":
    main()
