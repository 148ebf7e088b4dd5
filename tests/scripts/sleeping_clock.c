/* Preloaded library that leaves time out of CLOCK_MONOTONIC, as a sleep of the machine does. The file in SLEPT_FILE has the
   number of seconds in its first byte. */
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile unsigned char *slept;

__attribute__((constructor)) static void map_file(void) {
    slept = mmap(NULL, 1, PROT_READ, MAP_SHARED, open(getenv("SLEPT_FILE"), O_RDONLY), 0);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int before, result;
    do {
        before = slept ? *slept : 0;
        result = syscall(SYS_clock_gettime, clock, time);
    } while (slept && before != *slept);
    if (clock == CLOCK_MONOTONIC)
        time->tv_sec -= before;
    return result;
}
