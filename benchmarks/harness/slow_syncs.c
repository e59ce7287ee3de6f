/* A library for LD_PRELOAD that makes each sync of a process take DELAY_NS longer.

   benchmarks/slow_disk.py compiles it, and defines DELAY_NS. It makes the system calls itself, so
   it needs a 64-bit Linux, where a file offset fits into one argument. */

#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

static void wait_for_disk(void)
{
    struct timespec rest = {DELAY_NS / 1000000000, DELAY_NS % 1000000000};
    while (nanosleep(&rest, &rest) != 0 && errno == EINTR)
        continue;
}

int fsync(int file)
{
    wait_for_disk();
    return syscall(SYS_fsync, file);
}

int fdatasync(int file)
{
    wait_for_disk();
    return syscall(SYS_fdatasync, file);
}

/* A node writes and syncs its log in this one call. */
ssize_t pwritev64v2(int file, const struct iovec *parts, int count, off64_t offset, int flags)
{
    if (flags & RWF_DSYNC)
        wait_for_disk();
    return syscall(SYS_pwritev2, file, parts, count, offset, 0L, flags);
}
