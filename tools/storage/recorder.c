/* LD_PRELOAD library that records a process's writes to a store's files, and injects sync failures.

   MADKV_DATA_FILE   the file to watch, together with the front log beside it
   MADKV_RECORDING   the output file; nothing is recorded if unset
   MADKV_FAIL_SYNC   the n-th sync and all later ones fail with EIO. A write through an O_DSYNC or O_SYNC descriptor
                     counts as a sync, because LMDB writes its meta page that way
   MADKV_FAIL_WRITES if set, a write that fails this way still reaches the file

   Record layout: type (1 byte), file (1), durable flag (1), offset or file length (8), payload length (8), payload.
   Types: w write, t truncate, s sync. Raw system calls are used, so that nothing is recorded twice. */

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

struct __attribute__((packed)) event {
    char type;
    uint8_t file, durable;
    uint64_t at, length;
};

static int recording = -1;
static long syncs, failing;
static int failing_writes;

__attribute__((constructor)) static void begin(void) {
    const char *path = getenv("MADKV_RECORDING"), *nth = getenv("MADKV_FAIL_SYNC");
    if (path)
        recording = syscall(SYS_openat, AT_FDCWD, path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
    failing = nth ? atol(nth) : 0;
    failing_writes = getenv("MADKV_FAIL_WRITES") != NULL;
}

/* Return 1 for the data file, 2 or 3 for a file of the front log, and otherwise 0. */
static int is_data(const struct stat *found) {
    const char *data = getenv("MADKV_DATA_FILE");
    char path[PATH_MAX];
    struct stat watched;
    for (int file = 1; data && file <= 3; file++) {
        if (file == 1)
            snprintf(path, sizeof path, "%s", data);
        else
            snprintf(path, sizeof path, "%.*s/front.%d.mdb", (int)(strrchr(data, '/') - data), data, file - 2);
        if (stat(path, &watched) == 0 && watched.st_dev == found->st_dev && watched.st_ino == found->st_ino)
            return file;
    }
    return 0;
}

static int is_data_fd(int fd) {
    int saved = errno;
    struct stat found;
    int is = fstat(fd, &found) == 0 && S_ISREG(found.st_mode) ? is_data(&found) : 0;
    errno = saved;
    return is;
}

static void put(const void *data, size_t length) {
    int saved = errno;
    while (length > 0) {
        ssize_t done = syscall(SYS_write, recording, data, length);
        if (done <= 0)
            abort(); /* an incomplete recording is useless */
        data = (const char *)data + done;
        length -= done;
    }
    errno = saved;
}

static void note(char type, int file, int durable, uint64_t at, uint64_t length) {
    struct event event = {type, file, durable, at, length};
    if (recording >= 0)
        put(&event, sizeof event);
}

static void note_write(int file, int durable, const struct iovec *parts, int count, off_t at, ssize_t done) {
    if (recording < 0 || done <= 0)
        return;
    note('w', file, durable, at, done);
    for (int i = 0; i < count && done > 0; i++) {
        size_t part = parts[i].iov_len < (size_t)done ? parts[i].iov_len : (size_t)done;
        put(parts[i].iov_base, part);
        done -= part;
    }
}

static int sync_fails(void) { return ++syncs >= failing && failing > 0; }

static ssize_t write_parts(int fd, const struct iovec *parts, int count, off_t at, int moves) {
    if (!is_data_fd(fd))
        return moves ? syscall(SYS_writev, fd, parts, count) : syscall(SYS_pwritev, fd, parts, count, at, 0);
    int durable = (fcntl(fd, F_GETFL) & O_DSYNC) != 0;
    int fails = durable && sync_fails();
    if (moves)
        at = lseek(fd, 0, SEEK_CUR);
    ssize_t done = -1;
    if (!fails || failing_writes) {
        done = moves ? syscall(SYS_writev, fd, parts, count) : syscall(SYS_pwritev, fd, parts, count, at, 0);
        note_write(is_data_fd(fd), durable && !fails, parts, count, at, done);
    }
    if (fails) {
        errno = EIO;
        return -1;
    }
    return done;
}

ssize_t write(int fd, const void *data, size_t length) {
    struct iovec part = {(void *)data, length};
    return is_data_fd(fd) ? write_parts(fd, &part, 1, 0, 1) : syscall(SYS_write, fd, data, length);
}

ssize_t pwrite(int fd, const void *data, size_t length, off_t at) {
    struct iovec part = {(void *)data, length};
    return is_data_fd(fd) ? write_parts(fd, &part, 1, at, 0) : syscall(SYS_pwrite64, fd, data, length, at);
}

ssize_t writev(int fd, const struct iovec *parts, int count) { return write_parts(fd, parts, count, 0, 1); }

ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t at) { return write_parts(fd, parts, count, at, 0); }

ssize_t pwrite64(int, const void *, size_t, off_t) __attribute__((alias("pwrite")));
ssize_t pwritev64(int, const struct iovec *, int, off_t) __attribute__((alias("pwritev")));

int ftruncate(int fd, off_t length) {
    int result = syscall(SYS_ftruncate, fd, length);
    if (result == 0 && is_data_fd(fd))
        note('t', is_data_fd(fd), 0, length, 0);
    return result;
}

int truncate(const char *path, off_t length) {
    int result = syscall(SYS_truncate, path, length);
    struct stat found;
    if (result == 0 && stat(path, &found) == 0 && is_data(&found))
        note('t', is_data(&found), 0, length, 0);
    return result;
}

int ftruncate64(int, off_t) __attribute__((alias("ftruncate")));
int truncate64(const char *, off_t) __attribute__((alias("truncate")));

static int sync_fd(int fd, long call) {
    if (!is_data_fd(fd))
        return syscall(call, fd);
    if (sync_fails()) {
        errno = EIO;
        return -1;
    }
    int result = syscall(call, fd);
    if (result == 0)
        note('s', is_data_fd(fd), 0, 0, 0);
    return result;
}

int fsync(int fd) { return sync_fd(fd, SYS_fsync); }

int fdatasync(int fd) { return sync_fd(fd, SYS_fdatasync); }

/* LMDB calls msync only after writing through its map. Such writes cannot be recorded, so flag them. */
int msync(void *address, size_t length, int flags) {
    note('m', 1, 0, 0, 0);
    return syscall(SYS_msync, address, length, flags);
}
