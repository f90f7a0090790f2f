/* A FUSE file system with the speed of a cloud volume.
 *
 *     cloud_disk BACKING MOUNTPOINT SYNC_SECONDS IOPS READ_SECONDS
 *
 * The kernel's page cache sits above it, so only written-back pages arrive here. Adjacent pages count as one I/O, up to
 * 256 KiB. An O_DSYNC write arrives as a write and a sync. A sync returns when the model has completed its file's
 * writes; nothing is really synced. A read counts as one I/O per 256 KiB, and then takes READ_SECONDS; if that is 0,
 * reads are free. Those of the parent process are always free, so that it can prepare the page cache quickly.
 * statfs reports the number of reads so far as f_files, and that of writes as f_ffree.
 *
 * The reads and all files share one queue. After a pause, 0.1 s of I/O may come as a burst.
 */
#define _GNU_SOURCE
#define FUSE_USE_VERSION 312
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <fuse.h>
#include <math.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#define BYTES_PER_SECOND 125e6
#define IO_BYTES_MAX (256 * 1024)
#define BURST_SECONDS 0.1
#define FILES 4099 /* a prime, since files are found by their inode number modulo this */

/* The writes to one file. */
static struct stream {
    double done_at;
    off_t end, run_bytes; /* the latest run of adjacent writes */
} streams[FILES], *stream_of_descriptor[65536];

static double sync_seconds, read_seconds, iops, busy_until;
static unsigned long reads, writes;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;

typedef struct fuse_file_info file_info;

static const char *relative(const char *path) { return path[1] ? path + 1 : "."; }
static int result(long value) { return value < 0 ? -errno : value; }
static off_t ios_for(off_t bytes) { return (bytes + IO_BYTES_MAX - 1) / IO_BYTES_MAX; }

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void sleep_until(double time) {
    struct timespec until = {time, (time - floor(time)) * 1e9};
    clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL);
}

/* Queue some I/O, with the lock held. Return when it will be complete. */
static double charge(double ios, size_t size) {
    return busy_until = fmax(busy_until, now() - BURST_SECONDS) + fmax(ios / iops, size / BYTES_PER_SECOND);
}

static int on_read(const char *path, char *data, size_t size, off_t at, file_info *file) {
    int is_free = !read_seconds || fuse_get_context()->pid == getppid();
    pthread_mutex_lock(&lock);
    reads += ios_for(size);
    double done_at = is_free ? 0 : fmax(now(), charge(ios_for(size), size)) + read_seconds;
    pthread_mutex_unlock(&lock);
    int count = result(pread(file->fh, data, size, at));
    posix_fadvise(file->fh, at, size, POSIX_FADV_DONTNEED); /* It is cached above this file system. */
    if (!is_free) sleep_until(done_at);
    return count;
}

static int on_statfs(const char *path, struct statvfs *facts) {
    int status = result(statvfs(".", facts));
    facts->f_files = reads;
    facts->f_ffree = writes;
    return status;
}

static int on_write(const char *path, const char *data, size_t size, off_t at, file_info *file) {
    struct stream *stream = stream_of_descriptor[file->fh];
    pthread_mutex_lock(&lock);
    if (at != stream->end) stream->run_bytes = 0;
    writes++;
    stream->done_at = charge(ios_for(stream->run_bytes + size) - ios_for(stream->run_bytes), size);
    stream->run_bytes += size;
    stream->end = at + size;
    pthread_mutex_unlock(&lock);
    return result(pwrite(file->fh, data, size, at));
}

static int on_fsync(const char *path, int only_data, file_info *file) {
    struct stream *stream = stream_of_descriptor[file->fh];
    pthread_mutex_lock(&lock);
    stream->run_bytes = 0;
    double done_at = fmax(now(), stream->done_at) + sync_seconds;
    pthread_mutex_unlock(&lock);
    sleep_until(done_at);
    return 0;
}

/* All other operations pass through to the backing directory, which is the working directory. */

static int on_create(const char *path, mode_t mode, file_info *file) {
    struct stat facts;
    int descriptor = open(relative(path), O_RDWR | (file->flags & (O_CREAT | O_EXCL | O_TRUNC)), mode);
    if (descriptor < 0 || fstat(descriptor, &facts)) return -errno;
    posix_fadvise(descriptor, 0, 0, POSIX_FADV_RANDOM);
    file->fh = descriptor;
    stream_of_descriptor[descriptor] = &streams[facts.st_ino % FILES];
    return 0;
}

static int on_readdir(const char *path, void *list, fuse_fill_dir_t add, off_t at, file_info *file,
                      enum fuse_readdir_flags flags) {
    DIR *directory = opendir(relative(path));
    if (!directory) return -errno;
    for (struct dirent *entry; (entry = readdir(directory));) add(list, entry->d_name, NULL, 0, 0);
    return closedir(directory);
}

static int on_getattr(const char *path, struct stat *facts, file_info *file) {
    return result(file ? fstat(file->fh, facts) : lstat(relative(path), facts));
}

static int on_rename(const char *old, const char *new, unsigned flags) {
    return result(renameat2(AT_FDCWD, relative(old), AT_FDCWD, relative(new), flags));
}

static int on_truncate(const char *path, off_t size, file_info *file) {
    return result(file ? ftruncate(file->fh, size) : truncate(relative(path), size));
}

static int on_fallocate(const char *path, int mode, off_t at, off_t size, file_info *file) {
    return result(fallocate(file->fh, mode, at, size));
}

static int on_open(const char *path, file_info *file) { return on_create(path, 0, file); }
static int on_release(const char *path, file_info *file) { return result(close(file->fh)); }
static int on_mkdir(const char *path, mode_t mode) { return result(mkdir(relative(path), mode)); }
static int on_unlink(const char *path) { return result(unlink(relative(path))); }
static int on_rmdir(const char *path) { return result(rmdir(relative(path))); }
static int on_chmod(const char *path, mode_t mode, file_info *file) { return result(chmod(relative(path), mode)); }
static int on_chown(const char *path, uid_t user, gid_t group, file_info *file) { return 0; }
static int on_utimens(const char *path, const struct timespec times[2], file_info *file) { return 0; }

static void *on_init(struct fuse_conn_info *connection, struct fuse_config *config) {
    connection->want = (connection->want | FUSE_CAP_WRITEBACK_CACHE) & ~FUSE_CAP_AUTO_INVAL_DATA;
    connection->time_gran = 1000000000;
    connection->max_background = connection->congestion_threshold = 64;
    config->kernel_cache = config->use_ino = config->hard_remove = 1;
    return NULL;
}

int main(int argc, char **argv) {
    static struct fuse_operations operations = {
        .init = on_init, .getattr = on_getattr, .readdir = on_readdir, .mkdir = on_mkdir, .unlink = on_unlink,
        .rmdir = on_rmdir, .rename = on_rename, .chmod = on_chmod, .chown = on_chown, .utimens = on_utimens,
        .truncate = on_truncate, .statfs = on_statfs, .fallocate = on_fallocate, .create = on_create, .open = on_open,
        .release = on_release, .read = on_read, .write = on_write, .fsync = on_fsync};
    if (argc != 6) return 2;
    sync_seconds = atof(argv[3]);
    iops = atof(argv[4]);
    read_seconds = atof(argv[5]);
    struct fuse_args arguments = FUSE_ARGS_INIT(1, argv);
    struct fuse *system = fuse_new(&arguments, &operations, sizeof operations, NULL);
    if (chdir(argv[1]) || fuse_mount(system, argv[2])) return 1;
    struct fuse_loop_config *loop = fuse_loop_cfg_create();
    fuse_loop_cfg_set_max_threads(loop, 64); /* Each pending read occupies one. */
    return fuse_loop_mt(system, loop);
}
