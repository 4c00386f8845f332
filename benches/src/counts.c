// Counts the allocations of a process that uses glibc. Load it with LD_PRELOAD. The count is a native 64-bit integer in the
// file $BENCH_COUNTS/PID.

#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

void *__libc_malloc(size_t size);
void *__libc_calloc(size_t count, size_t size);
void *__libc_realloc(void *old, size_t size);

static uint64_t before_main;
static uint64_t *allocations = &before_main;

__attribute__((constructor)) static void open_file(void) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%d", getenv("BENCH_COUNTS"), getpid());
    int file = open(path, O_RDWR | O_CREAT, 0600);
    if (file < 0 || ftruncate(file, sizeof *allocations) != 0) abort();
    void *mapped = mmap(NULL, sizeof *allocations, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) abort();
    allocations = mapped;
    close(file);
}

static void count_one(void) {
    __atomic_fetch_add(allocations, 1, __ATOMIC_RELAXED);
}

void *malloc(size_t size) {
    count_one();
    return __libc_malloc(size);
}

void *calloc(size_t count, size_t size) {
    count_one();
    return __libc_calloc(count, size);
}

void *realloc(void *old, size_t size) {
    count_one();
    return __libc_realloc(old, size);
}
