// LD_PRELOAD library that puts CLOCK_REALTIME a year ahead while the file $CLOCK_STEP_FILE exists.

#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (syscall(SYS_clock_gettime, clock, time) != 0) return -1;
    int saved = errno;
    const char *file = getenv("CLOCK_STEP_FILE");
    if (clock == CLOCK_REALTIME && file && access(file, F_OK) == 0) time->tv_sec += 365 * 86400;
    errno = saved;
    return 0;
}
