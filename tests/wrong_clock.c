/* A preloaded library that adds an offset to the wall clock of Python programs; see wrong_clock.py. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/mman.h>
#include <sys/utsname.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *seconds_ahead;

__attribute__((constructor)) static void map_offset(void) {
    struct utsname machine;
    char path[4096];
    if (dlsym(RTLD_DEFAULT, "Py_Initialize") == NULL || uname(&machine) != 0)
        return;
    const char *name = getenv("WRONG_CLOCK_NAME");
    snprintf(path, sizeof path, "%s/clock.%s", DIRECTORY, name ? name : machine.nodename);
    int descriptor = open(path, O_RDONLY | O_CLOEXEC);
    if (descriptor < 0)
        return;
    void *mapped = mmap(NULL, sizeof *seconds_ahead, PROT_READ, MAP_SHARED, descriptor, 0);
    close(descriptor);
    if (mapped != MAP_FAILED)
        seconds_ahead = mapped;
}

int clock_gettime(clockid_t id, struct timespec *time) {
    static int (*next)(clockid_t, struct timespec *);
    if (next == NULL)
        next = dlsym(RTLD_NEXT, "clock_gettime");
    int status = next(id, time);
    if (status == 0 && id == CLOCK_REALTIME && seconds_ahead != NULL)
        time->tv_sec += *seconds_ahead;
    return status;
}
