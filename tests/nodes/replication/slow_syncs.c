// Delays each sync by as many milliseconds as the file SYNC_DELAY_FILE has bytes. Load it with LD_PRELOAD.

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static void delay(void) {
    struct stat setting;
    if (stat(getenv("SYNC_DELAY_FILE"), &setting) == 0) usleep(1000 * setting.st_size);
}

int fsync(int file) {
    delay();
    return syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    delay();
    return syscall(SYS_fdatasync, file);
}

// The log makes most of its records durable without a sync, by writing them to a file that it has opened with O_DSYNC.
ssize_t pwrite64(int file, const void *bytes, size_t length, off64_t offset) {
    if (fcntl(file, F_GETFL) & O_DSYNC) delay();
    return syscall(SYS_pwrite64, file, bytes, length, offset);
}
