/* Delays each read of a database's table files by SLOW_DISK_US microseconds, while the file SLOW_DISK_SWITCH exists.
 * Reads in different threads overlap, as on an SSD or a cloud volume. slow_disk.py compiles and preloads this library.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

static int is_table_file(int fd) {
    char link[32], path[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    if (length <= 0) return 0;
    path[length] = '\0';
    const char *suffix = strrchr(path, '.');
    return suffix && (!strcmp(suffix, ".sst") || !strcmp(suffix, ".wt"));
}

ssize_t pread64(int fd, void *buffer, size_t count, off64_t offset) {
    static ssize_t (*real)(int, void *, size_t, off64_t);
    if (!real) real = dlsym(RTLD_NEXT, "pread64");
    const char *switch_path = getenv("SLOW_DISK_SWITCH"), *delay = getenv("SLOW_DISK_US");
    if (switch_path && delay && !access(switch_path, F_OK) && is_table_file(fd)) {
        long us = atol(delay);
        nanosleep(&(struct timespec){us / 1000000, us % 1000000 * 1000}, NULL);
    }
    return real(fd, buffer, count, offset);
}

ssize_t pread(int fd, void *buffer, size_t count, off_t offset) { return pread64(fd, buffer, count, offset); }
