/* A preloaded library that delays fsync and fdatasync, or only pread if READS is defined.
 *
 * The compiler defines DELAYS as the path of a file with lines of "MILLISECONDS PATH_PREFIX". The first matching line applies.
 * A waiting call reads the file again and again, so that a hung disk can recover.
 */
#define _GNU_SOURCE
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { STEP_MS = 50, PATH_BYTES = 4096 };

static long delay_ms(const char *path) {
    FILE *delays = fopen(DELAYS, "re");
    if (!delays) return 0;
    char prefix[PATH_BYTES];
    long ms, found = 0;
    while (fscanf(delays, "%ld %4095[^\n]", &ms, prefix) == 2) {
        if (strncmp(path, prefix, strlen(prefix)) == 0) {
            found = ms;
            break;
        }
    }
    fclose(delays);
    return found;
}

static void wait_for_disk(int fd) {
    char link[32], path[PATH_BYTES] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, sizeof path - 1) > 0) {
        for (long waited_ms = 0; waited_ms < delay_ms(path); waited_ms += STEP_MS) usleep(STEP_MS * 1000);
    }
}

#ifdef READS
ssize_t pread64(int fd, void *buffer, size_t bytes, off64_t offset) {
    wait_for_disk(fd);
    return syscall(SYS_pread64, fd, buffer, bytes, offset);
}
#else
int fsync(int fd) {
    wait_for_disk(fd);
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    wait_for_disk(fd);
    return syscall(SYS_fdatasync, fd);
}
#endif
