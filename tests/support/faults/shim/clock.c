/* A clock that runs apart: CLOCK_REALTIME moved by a number of milliseconds in a shared file.
 *
 * Preloaded into every process of one host. Interval clocks are left alone, as a wrong wall clock
 * leaves them alone; so are the times of files, which are the kernel's. The file holds one signed
 * 64 bit number in the machine's byte order and may be changed while processes run.
 *
 * With CERTMESH_SHIM_BOOTTIME set, CLOCK_BOOTTIME moves too, so time passes as during a suspend.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define NS 1000000000L

static int (*real_gettime)(clockid_t, struct timespec *);
static volatile const int64_t *offset_ms;
static int moves_boottime;

__attribute__((constructor)) static void start(void) {
    real_gettime = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    moves_boottime = getenv("CERTMESH_SHIM_BOOTTIME") != NULL;
    const char *path = getenv("CERTMESH_SHIM_CLOCK");
    if (path == NULL) return;
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0) return;
    void *page = mmap(NULL, sizeof(int64_t), PROT_READ, MAP_SHARED, fd, 0);
    close(fd);
    if (page != MAP_FAILED) offset_ms = page;
}

static int is_moved(clockid_t clock) {
    if (clock == CLOCK_BOOTTIME) return moves_boottime;
    return clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE || clock == CLOCK_TAI;
}

static void move(struct timespec *at, int64_t by_ms) {
    int64_t ns = at->tv_nsec + (by_ms % 1000) * 1000000L;
    at->tv_sec += by_ms / 1000 + (ns >= NS) - (ns < 0);
    at->tv_nsec = (ns + NS) % NS;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int rc = real_gettime != NULL ? real_gettime(clock, now)
                                  : (int)syscall(SYS_clock_gettime, clock, now);
    if (rc != 0 || offset_ms == NULL || !is_moved(clock)) return rc;
    move(now, *offset_ms);
    return 0;
}

/* The packaged Python waits for a lock until a wall time, which the kernel compares with its own. */
int sem_timedwait(sem_t *restrict semaphore, const struct timespec *restrict until) {
    struct timespec real = *until;
    if (offset_ms != NULL) move(&real, -*offset_ms);
    return sem_clockwait(semaphore, CLOCK_REALTIME, &real);
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (result != NULL) *result = now.tv_sec;
    return now.tv_sec;
}

int gettimeofday(struct timeval *restrict result, void *restrict zone) {
    (void)zone;
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    result->tv_sec = now.tv_sec;
    result->tv_usec = now.tv_nsec / 1000;
    return 0;
}

int timespec_get(struct timespec *result, int base) {
    return clock_gettime(CLOCK_REALTIME, result) == 0 ? base : 0;
}
