// With LD_PRELOAD, a full disk looks like an exceeded quota. A real quota needs root, and does not apply to root.
#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <unistd.h>

static ssize_t as_quota(ssize_t result) {
    if (result < 0 && errno == ENOSPC) {
        errno = EDQUOT;
    }
    return result;
}

ssize_t write(int file, const void *data, size_t size) {
    return as_quota(syscall(SYS_write, file, data, size));
}

ssize_t pwrite(int file, const void *data, size_t size, off_t offset) {
    return as_quota(syscall(SYS_pwrite64, file, data, size, offset));
}

ssize_t pwrite64(int file, const void *data, size_t size, off64_t offset) {
    return pwrite(file, data, size, offset);
}
