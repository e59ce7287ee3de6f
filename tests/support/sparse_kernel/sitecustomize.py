"""Simulates a kernel that lacks optional system calls. Put this folder in PYTHONPATH to use it.

With KV_TEST_KERNEL=refusing, optional calls fail. With ``short``, they return empty results.
"""

import ctypes
import errno
import fcntl
import io
import os
import socket
import stat
import sys

IS_REFUSING = os.environ["KV_TEST_KERNEL"] == "refusing"


def refuse(*args):
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))


def lack_function(library, name):
    raise AttributeError(name)


def getsockopt(self, level, option, *size, real=socket.socket.getsockopt):
    if level != socket.IPPROTO_TCP:
        return real(self, level, option, *size)
    return refuse() if IS_REFUSING else b"" if size else 0


def setsockopt(self, *args, real=socket.socket.setsockopt):
    """Refuse all socket options except those that asyncio sets, which it can't work without."""
    is_asyncio = sys._getframe(1).f_globals["__name__"].startswith("asyncio.")
    return real(self, *args) if is_asyncio else refuse()


def flock(file, operation, real=fcntl.flock):
    is_directory = isinstance(file, int) and stat.S_ISDIR(os.fstat(file).st_mode)
    return refuse() if is_directory else real(file, operation)


def sysconf(name, real=os.sysconf):
    return refuse() if name == "SC_PHYS_PAGES" else real(name)


def hide_system_files(real):
    def open_file(path, *args, **options):
        if str(path).startswith(("/proc/", "/sys/")):
            path = refuse() if IS_REFUSING else os.devnull
        return real(path, *args, **options)

    return open_file


socket.socket.getsockopt = getsockopt
os.open, io.open = hide_system_files(os.open), hide_system_files(io.open)
if IS_REFUSING:
    socket.socket.setsockopt = setsockopt
    fcntl.ioctl, fcntl.flock, os.sysconf = refuse, flock, sysconf
    ctypes.CDLL.__getitem__ = lack_function
