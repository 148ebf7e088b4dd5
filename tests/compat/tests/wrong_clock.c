/* Sets the system's clock of a program back by 51 years, while its working directory has the file `wrong-clock`. */

#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    int error = errno;
    if (result == 0 && clock == CLOCK_REALTIME && access("wrong-clock", F_OK) == 0) {
        time->tv_sec -= 51L * 365 * 24 * 3600;
    }
    errno = error;
    return result;
}
