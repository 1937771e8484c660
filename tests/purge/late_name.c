// LD_PRELOAD shim that delays giving a sealed file its final name until the first data file is about to be deleted. It creates
// the file named by $HELD when the delay begins.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static _Atomic enum { BEFORE, HELD, LET_GO, NAMED } state;

int rename(const char *from, const char *to) {
    int (*real)(const char *, const char *) = dlsym(RTLD_NEXT, "rename");
    if (state != BEFORE || !strstr(to, "/data/sealed/")) return real(from, to);
    state = HELD;
    close(creat(getenv("HELD"), 0600));
    while (state == HELD) usleep(1000);
    int outcome = real(from, to);
    state = NAMED;
    return outcome;
}

int unlink(const char *path) {
    int (*real)(const char *) = dlsym(RTLD_NEXT, "unlink");
    if (state == HELD && strstr(path, "/data/")) {
        state = LET_GO;
        while (state != NAMED) usleep(1000);
    }
    return real(path);
}
