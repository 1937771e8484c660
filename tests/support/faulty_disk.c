/* A preloaded library that disturbs the disk while a file exists in the directory $DISK_FAULTS. See faulty_disk.py. */
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

/* The size of the fault's file, or -1 if the fault is off. */
static long fault(const char *name) {
    char path[PATH_MAX];
    struct stat found;
    snprintf(path, sizeof path, "%s/%s", getenv("DISK_FAULTS"), name);
    return stat(path, &found) == 0 ? found.st_size : -1;
}

static void hang_during(const char *name) {
    while (fault(name) >= 0) usleep(50000);
}

static int is_wal(int file) {
    char link[64], path[PATH_MAX] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/journal.db-wal");
}

static void delay_sync(void) {
    hang_during("hung_syncs");
    long delay_ms = fault("slow_syncs");
    if (delay_ms > 0) usleep(delay_ms * 1000);
}

static int faulty_sync(long call, int file) {
    delay_sync();
    return syscall(call, file);
}

int fsync(int file) { return faulty_sync(SYS_fsync, file); }

int fdatasync(int file) { return faulty_sync(SYS_fdatasync, file); }

static int write_fails(int file) {
    hang_during("hung_writes");
    if (fault("failing_writes") < 0 || !is_wal(file)) return 0;
    errno = EIO;
    return 1;
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    return write_fails(file) ? -1 : syscall(SYS_pwrite64, file, bytes, count, offset);
}

ssize_t pwritev2(int file, const struct iovec *buffers, int count, off_t offset, int flags) {
    if (write_fails(file)) return -1;
    if (flags & RWF_DSYNC) delay_sync();
    return syscall(SYS_pwritev2, file, buffers, count, offset, 0, flags);
}
