// Delays each sync by as many milliseconds as the file SYNC_DELAY_FILE has bytes. Load it with LD_PRELOAD.

#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delayed(long call, int file) {
    struct stat setting;
    if (stat(getenv("SYNC_DELAY_FILE"), &setting) == 0) usleep(1000 * setting.st_size);
    return syscall(call, file);
}

int fsync(int file) { return delayed(SYS_fsync, file); }

int fdatasync(int file) { return delayed(SYS_fdatasync, file); }
