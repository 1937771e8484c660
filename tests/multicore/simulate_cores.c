/* A host with more cores than this one has, for LD_PRELOAD: a process sees $PRETENDED_CORES of them.
 *
 * Core c is the real one at place c mod n among the n of $REAL_CORES ("0 1"). A thread that is pinned to c runs there, and is
 * told that it may run on all cores which stand for the same real one. Nothing else is pretended: /proc and /sys stay true.
 */
#define _GNU_SOURCE
#include <sched.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int pretended, real[CPU_SETSIZE], reals;

__attribute__((constructor)) static void begin(void) {
    char *count = getenv("PRETENDED_CORES"), *list = getenv("REAL_CORES"), *rest;
    if (!count || !list) return;
    for (long core; core = strtol(list, &rest, 10), rest != list && reals < CPU_SETSIZE; list = rest) real[reals++] = core;
    if (reals > 0) pretended = atoi(count);
}

int sched_getaffinity(pid_t thread, size_t size, cpu_set_t *set) {
    cpu_set_t has;
    CPU_ZERO(&has);
    if (syscall(SYS_sched_getaffinity, thread, sizeof has, &has) < 0) return -1;
    memset(set, 0, size);
    for (int core = 0; core < (pretended ? pretended : CPU_SETSIZE); core++)
        if (CPU_ISSET(pretended ? real[core % reals] : core, &has)) CPU_SET_S(core, size, set);
    return 0;
}

int sched_setaffinity(pid_t thread, size_t size, const cpu_set_t *set) {
    if (!pretended) return syscall(SYS_sched_setaffinity, thread, size, set);
    cpu_set_t wanted;
    CPU_ZERO(&wanted);
    for (int core = 0; core < pretended; core++)
        if (CPU_ISSET_S(core, size, set)) CPU_SET(real[core % reals], &wanted);
    return syscall(SYS_sched_setaffinity, thread, sizeof wanted, &wanted);
}
