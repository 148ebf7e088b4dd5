// Keeps a copy of each file `store.db*` as of its last sync, with the suffix `.synced`. A file `off` in the same directory
// stops that, as a power cut would, and a file `stall` there lets each sync wait. With a file `slow`, each sync takes a
// millisecond for each of its bytes. With a file `full`, these files cannot grow. Load it with LD_PRELOAD.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

// Returns -1 if the file is missing.
static off_t size_of_neighbour(const char *path, const char *name) {
    char neighbour[PATH_MAX + 8];
    snprintf(neighbour, sizeof neighbour, "%.*s/%s", (int)(strrchr(path, '/') - path), path, name);
    struct stat status;
    return stat(neighbour, &status) == 0 ? status.st_size : -1;
}

static int has_neighbour(const char *path, const char *name) {
    return size_of_neighbour(path, name) >= 0;
}

static int is_tracked(const char *path) {
    const char *name = strrchr(path, '/');
    return name && strncmp(name, "/store.db", 9) == 0 && !has_neighbour(path, "off");
}

// The bytes that each descriptor has written since its last sync. One thread at a time uses a connection of SQLite.
#define MAX_FILES 4096
static struct { off_t start, end; } written[MAX_FILES];

static int lacks_space(int file, off_t end) {
    char link[32], path[PATH_MAX] = {0};
    struct stat status;
    if (fstat(file, &status) != 0 || end <= status.st_size) return 0;
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    return readlink(link, path, sizeof path - 1) > 0 && is_tracked(path) && has_neighbour(path, "full");
}

ssize_t pwrite64(int file, const void *bytes, size_t size, off_t start) {
    if (file >= MAX_FILES) abort();
    off_t end = start + size;
    if (lacks_space(file, end)) {
        errno = ENOSPC;
        return -1;
    }
    if (written[file].end == 0 || start < written[file].start) written[file].start = start;
    if (end > written[file].end) written[file].end = end;
    return syscall(SYS_pwrite64, file, bytes, size, start);
}

int fsync(int file) {
    char link[32], path[PATH_MAX] = {0}, synced[PATH_MAX + 16], buffer[65536];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (file >= MAX_FILES || readlink(link, path, sizeof path - 1) < 0 || !is_tracked(path)) return 0;
    while (has_neighbour(path, "stall")) usleep(1000);
    off_t delay = size_of_neighbour(path, "slow");
    if (delay > 0) usleep(1000 * delay);
    snprintf(synced, sizeof synced, "%s.synced", path);
    struct stat status;
    if (fstat(file, &status) != 0) return -1;
    int has_copy = access(synced, F_OK) == 0;
    off_t offset = has_copy ? written[file].start : 0;
    off_t end = has_copy ? written[file].end : status.st_size;
    int copy = open(synced, O_WRONLY | O_CREAT, 0600);
    for (ssize_t size; offset < end && (size = pread(file, buffer, sizeof buffer, offset)) > 0; offset += size) {
        if (syscall(SYS_pwrite64, copy, buffer, size, offset) != size) abort();
    }
    written[file].end = 0;
    if (ftruncate(copy, status.st_size) != 0) abort();
    return close(copy);
}

int fdatasync(int file) {
    return fsync(file);
}

int unlink(const char *path) {
    if (is_tracked(path)) {
        char synced[PATH_MAX + 16];
        snprintf(synced, sizeof synced, "%s.synced", path);
        syscall(SYS_unlinkat, AT_FDCWD, synced, 0);
    }
    return syscall(SYS_unlinkat, AT_FDCWD, path, 0);
}
