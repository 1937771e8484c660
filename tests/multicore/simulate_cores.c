/* LD_PRELOAD library that makes a process see $SIMULATED_CORES cores.
 *
 * Simulated core c maps to entry c mod n of the n cores in $REAL_CORES (for example "0 1"). sched_getaffinity reports all
 * simulated cores that map to a thread's real cores. /proc and /sys are unchanged.
 */
#define _GNU_SOURCE
#include <sched.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int simulated, real[CPU_SETSIZE], reals;

__attribute__((constructor)) static void begin(void) {
    char *count = getenv("SIMULATED_CORES"), *list = getenv("REAL_CORES"), *rest;
    if (!count || !list) return;
    for (long core; core = strtol(list, &rest, 10), rest != list && reals < CPU_SETSIZE; list = rest) real[reals++] = core;
    if (reals > 0) simulated = atoi(count);
}

int sched_getaffinity(pid_t thread, size_t size, cpu_set_t *set) {
    cpu_set_t has;
    CPU_ZERO(&has);
    if (syscall(SYS_sched_getaffinity, thread, sizeof has, &has) < 0) return -1;
    memset(set, 0, size);
    for (int core = 0; core < (simulated ? simulated : CPU_SETSIZE); core++)
        if (CPU_ISSET(simulated ? real[core % reals] : core, &has)) CPU_SET_S(core, size, set);
    return 0;
}

int sched_setaffinity(pid_t thread, size_t size, const cpu_set_t *set) {
    if (!simulated) return syscall(SYS_sched_setaffinity, thread, size, set);
    cpu_set_t wanted;
    CPU_ZERO(&wanted);
    for (int core = 0; core < simulated; core++)
        if (CPU_ISSET_S(core, size, set)) CPU_SET(real[core % reals], &wanted);
    return syscall(SYS_sched_setaffinity, thread, sizeof wanted, &wanted);
}
