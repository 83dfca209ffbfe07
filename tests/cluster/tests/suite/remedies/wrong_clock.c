/* A preloaded library that sets the wall clock an hour ahead while the file FLAGS/PID exists. The compiler defines FLAGS. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdio.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int outcome = syscall(SYS_clock_gettime, clock, time), error = errno;
    if (outcome == 0 && clock == CLOCK_REALTIME) {
        char flag[sizeof FLAGS + 16];
        snprintf(flag, sizeof flag, "%s/%d", FLAGS, getpid());
        if (access(flag, F_OK) == 0) time->tv_sec += 3600;
    }
    errno = error;
    return outcome;
}
