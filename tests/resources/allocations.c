// Counts how often each thread asks glibc's allocator for memory, in the file that ALLOCATIONS names: 32 bits at the place of the
// thread's number.

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

// Finding them with dlsym would allocate.
void *__libc_malloc(size_t), *__libc_calloc(size_t, size_t), *__libc_realloc(void *, size_t), *__libc_memalign(size_t, size_t);

static uint32_t *counts;

__attribute__((constructor)) static void begin(void) {
    size_t bytes = sizeof *counts << 22; // PID_MAX_LIMIT
    int file = open(getenv("ALLOCATIONS"), O_RDWR | O_CREAT, 0600);
    if (ftruncate(file, bytes) < 0) abort();
    counts = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
}

static void *counted(void *memory) {
    if (counts) counts[gettid()]++;
    return memory;
}

void *malloc(size_t bytes) { return counted(__libc_malloc(bytes)); }
void *calloc(size_t count, size_t bytes) { return counted(__libc_calloc(count, bytes)); }
void *realloc(void *memory, size_t bytes) { return counted(__libc_realloc(memory, bytes)); }

int posix_memalign(void **memory, size_t alignment, size_t bytes) {
    *memory = counted(__libc_memalign(alignment, bytes));
    return *memory ? 0 : ENOMEM;
}
