/* Slows the monotonic clock of a program under callgrind, so that its handlers seem about as fast as usual. */

#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define FACTOR 20
#define NANOS 1000000000LL

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_MONOTONIC) {
        long long nanos = (time->tv_sec * NANOS + time->tv_nsec) / FACTOR;
        time->tv_sec = nanos / NANOS;
        time->tv_nsec = nanos % NANOS;
    }
    return result;
}
