/* manor-init: PID 1 of every container. With --before, the last program that runs on the host before bubblewrap.
 *
 *     manor-init [OPTION]... -- EXECUTABLE ARGUMENT...
 *     manor-init --before [--group FD]... [--born-in FD --pid FD] [--stage READY GO | --join FD] [--network FD]
 *                [--directory NUMBER BASE BENEATH]... [--overlay PLACE OPTIONS]...
 *                [--root PATH --pid FD [--hostname NAME]] -- PROGRAM ARGUMENT...
 *     manor-init --parent-of EXECUTABLE ARGUMENT...
 *
 * PID 1 is special: it gets no signals that it has no handler for, it inherits orphans, and when it exits the kernel
 * kills the rest of the namespace. Ordinary programs therefore run below this one. bubblewrap has created the
 * namespaces and most mounts; this program finishes the mounts, drops privileges, starts the main process, forwards
 * signals, copies output to the log, reaps zombies, and exits with the main process's status (128+N for signal N).
 *
 * All signals are blocked and read from a signalfd: a blocked signal is queued even for PID 1, and nothing is ever
 * interrupted. Only signals from outside the container are forwarded. Those from inside would loop when a program
 * signals its own process group, and those from a terminal reach their target directly. The kernel merges equal
 * pending signals, so one from inside could mask one from outside; real-time signals are never merged, so a supervisor
 * sends 64 - N for signal N.
 * Nothing that the container writes is parsed, and it cannot trace this process. Once the main process runs, only the
 * forks that run health checks allocate memory.
 *
 * Options of PID 1:
 *     --move FROM TO      move a mount into place; done here, in order, where no symlink can reach the host
 *     --system            mount private proc, devpts and sysfs, and mask the paths that expose or change the host
 *     --sysctl PATH VALUE write to this file of /proc/sys before it becomes read-only (repeatable)
 *     --stderr FD         becomes stderr. The original stderr is the *report* pipe: a NUL byte says that the main process
 *                         runs, any other text why it does not. With --terminal, an `s` follows whenever it is suspended.
 *     --copy PIPE LOG     copy this pipe to LOG (at most twice); see also receive_log()
 *     --tee FD            copy the last --copy pipe to FD as well
 *     --leave FD          wait for a byte on this pipe before starting the main process; fail at end of file
 *     --keep FD           pass this descriptor to the main process (repeatable); all others above 2 are closed
 *     --ignore NUMBER     start the main process with this signal ignored (repeatable)
 *     --closed FD         start the main process with this standard stream closed (repeatable)
 *     --environment FD    the whole environment, as NUL-terminated NAME=VALUE entries
 *     --pid-env NAME      set this variable to the main process's PID (repeatable)
 *     --filter FD         a compiled seccomp filter (repeatable)
 *     --directory PATH    working directory
 *     --umask MODE        octal
 *     --limit N:SOFT:HARD resource limit number N (repeatable)
 *     --ids UIDS GIDS     create a nested user namespace with these maps, in the format of /proc/PID/uid_map
 *     --users FD          join this user namespace instead
 *     --user UID:GID[:GID]...  user, group and supplementary groups
 *     --capabilities HEX  capabilities to keep, for any user; the rest leave the bounding set
 *     --set-id HEX        leave these in the bounding set too, for set-id programs and file capabilities (with --users)
 *     --exec-root HEX     with --pid-1: exec requests may choose their user, and root gets these capabilities
 *     --pid-1             make the main process PID 1 of a nested PID namespace (not with --ids or --restart)
 *     --same-group        keep the main process in our process group
 *     --terminal          make its process group the foreground group of the terminal on stdin
 *     --wait-all          exit only when no process is left; forward signals to all
 *     --line FD           exit, killing the container, when the other end of this pipe closes
 *     --life FD           file in which to record starts and exits, see note()
 *     --control FD        listening socket for exec requests, see serve()
 *     --restart SECONDS   restart the main process, at least this long after its last start
 *
 * Own exit statuses: 127 executable not found, 126 not executable, 125 anything else. Each comes with a message.
 */

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <limits.h>
#include <linux/capability.h>
#include <linux/filter.h>
#include <linux/openat2.h>
#include <linux/sched.h>
#include <linux/seccomp.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum {
    EXIT_OWN = 125,
    EXIT_NOT_EXECUTABLE = 126,
    EXIT_NOT_FOUND = 127,

    LISTED_MAX = 4096,     /* of each repeatable option */
    GROUPS_MAX = 64,       /* ids of --user */
    FILTERS_MAX = 8,       /* the kernel has a limit on their sum */
    DECIMAL_MAX = 12,      /* a pid in decimal, with sign and closing zero */
    REQUEST_MAX = 65536,   /* bytes of an exec request on --control */
    CAPABILITIES_MAX = 63, /* highest number to try; unknown ones give EINVAL */
    SIGNAL_MAX = 64,       /* the last real-time signal */
    STREAMS_MAX = 2,       /* stdout and stderr */
    COPY_BYTES = 65536,    /* the default capacity of a pipe, so that one read does not split a write */
    LOG_WAIT_MS = 5000,    /* how long a stalled journald may delay the container's exit */
};

struct sink {
    int fd, can_block;
    size_t written; /* of the stream's buffer */
};

/* An output pipe of the container. The first sink is the log, the second comes from --tee. */
struct stream {
    int source, sink_count;
    struct sink sinks[2];
    size_t length;
    char buffer[COPY_BYTES];
};

struct list {
    const char *items[LISTED_MAX];
    int count;
};

static struct list moves, keep, closed, ignored, pid_names, limits, sysctls;
static struct sock_fprog filters[FILTERS_MAX];
static struct stream streams[STREAMS_MAX];
static int filter_count, stream_count;
static int system_mounts, same_group, terminal, wait_all, own_user, pid_one, set_id, exec_root;
static int groups_allowed; /* with --pid-1: found out early, because we have no /proc/self in the nested /proc */
static int report = -1, life = -1, control = -1, line = -1, leave = -1, environment_fd = -1, users = -1;
static int exec_failed = -1; /* in the main process before its exec: tells the parent that the program never ran */
static long long restart_ms = -1;
static const char *directory = "/", *uid_map, *gid_map;
static unsigned int ids[GROUPS_MAX];
static int id_count;
static unsigned long long capabilities, gainable, exec_capabilities;
static char **command, **environment;

/* ---- messages ------------------------------------------------------------------------------------------------- */

/* Write to the report while the launcher listens, else to the log. Never to an output pipe: we are its only reader. */
static void say(const char *what, const char *why)
{
    char text[512];
    size_t length = (size_t)snprintf(text, sizeof text, "%.400s: %.100s\n", what, why);
    if (write(report, text, length) < 0 && write(stream_count ? streams[0].sinks[0].fd : STDERR_FILENO, text, length) < 0) {
        return; /* there is nowhere left to report it */
    }
}

[[noreturn]] static void die(int status, const char *what, const char *why)
{
    say(what, why);
    if (exec_failed >= 0 && write(exec_failed, "", 1) < 0) {
        say("manor-init", strerror(errno));
    }
    _exit(status);
}

[[noreturn]] static void fail(const char *what)
{
    die(EXIT_OWN, what, strerror(errno));
}

static void must(long result, const char *what)
{
    if (result < 0) {
        fail(what);
    }
}

static void misused(const char *option)
{
    die(EXIT_OWN, option, "invalid argument of manor-init");
}

/* ---- the command line ----------------------------------------------------------------------------------------- */

static const char *value_of(char ***word)
{
    if (!(*word)[1]) {
        misused(**word);
    }
    *word += 1;
    return **word;
}

static int number_of(char ***word)
{
    char *end;
    const char *text = value_of(word);
    long number = strtol(text, &end, 10);
    if (end == text || *end || number < 0 || number > INT32_MAX) {
        misused(text);
    }
    return (int)number;
}

static void add(struct list *to, const char *item)
{
    if (to->count == LISTED_MAX) {
        misused(item);
    }
    to->items[to->count++] = item;
}

/* Read a whole file from the launcher, NUL-terminate it, and close the descriptor. */
static char *content_of(int fd, size_t *size)
{
    struct stat status;
    must(fstat(fd, &status), "fstat");
    char *text = malloc((size_t)status.st_size + 1);
    if (!text || pread(fd, text, (size_t)status.st_size, 0) != status.st_size) {
        fail("read");
    }
    text[status.st_size] = 0;
    *size = (size_t)status.st_size;
    close(fd);
    return text;
}

/* Split NUL-terminated strings into a vector with `more` spare entries. */
static char **vector_of(char *text, size_t size, int more)
{
    size_t count = 0;
    for (size_t i = 0; i < size; i++) {
        count += !text[i];
    }
    char **vector = calloc(count + (size_t)more + 1, sizeof *vector);
    if (!vector) {
        fail("memory");
    }
    char **next = vector;
    for (char *item = text; item < text + size; item += strlen(item) + 1) {
        *next++ = item;
    }
    return vector;
}

static void parse_filter(int fd)
{
    size_t size;
    if (filter_count == FILTERS_MAX) {
        misused("--filter");
    }
    filters[filter_count].filter = (struct sock_filter *)content_of(fd, &size);
    filters[filter_count++].len = (unsigned short)(size / sizeof(struct sock_filter));
}

static void parse_user(const char *text)
{
    own_user = 1;
    for (char *end; id_count < GROUPS_MAX; text = end + 1) {
        ids[id_count++] = (unsigned int)strtoul(text, &end, 10);
        if (!*end && id_count >= 2) {
            return;
        }
        if (end == text || *end != ':') {
            break;
        }
    }
    misused("--user");
}

static void add_sink(int fd)
{
    struct stat status;
    struct stream *stream = &streams[stream_count - 1];
    must(fstat(fd, &status), "output");
    stream->sinks[stream->sink_count++] = (struct sink){.fd = fd, .can_block = !S_ISREG(status.st_mode)};
}

static void parse_options(char **word)
{
    for (word++; *word && strcmp(*word, "--") != 0; word++) {
        const char *option = *word;
        if (!strcmp(option, "--move")) {
            add(&moves, value_of(&word));
            add(&moves, value_of(&word));
        } else if (!strcmp(option, "--sysctl")) {
            add(&sysctls, value_of(&word));
            add(&sysctls, value_of(&word));
        } else if (!strcmp(option, "--system")) {
            system_mounts = 1;
        } else if (!strcmp(option, "--stderr")) {
            int fd = number_of(&word);
            must(report = fcntl(STDERR_FILENO, F_DUPFD_CLOEXEC, 3), option);
            must(dup2(fd, STDERR_FILENO), option);
            close(fd);
        } else if (!strcmp(option, "--copy") && stream_count < STREAMS_MAX) {
            int fd = streams[stream_count++].source = number_of(&word);
            must(fcntl(fd, F_SETFL, O_NONBLOCK), option);
            add_sink(number_of(&word));
        } else if (!strcmp(option, "--tee") && stream_count && streams[stream_count - 1].sink_count == 1) {
            add_sink(number_of(&word));
        } else if (!strcmp(option, "--users")) {
            users = number_of(&word);
        } else if (!strcmp(option, "--pid-1")) {
            pid_one = 1;
        } else if (!strcmp(option, "--leave")) {
            leave = number_of(&word);
        } else if (!strcmp(option, "--keep")) {
            add(&keep, value_of(&word));
        } else if (!strcmp(option, "--ignore")) {
            add(&ignored, value_of(&word));
        } else if (!strcmp(option, "--closed")) {
            add(&closed, value_of(&word));
        } else if (!strcmp(option, "--environment")) {
            environment_fd = number_of(&word);
        } else if (!strcmp(option, "--pid-env")) {
            add(&pid_names, value_of(&word));
        } else if (!strcmp(option, "--filter")) {
            parse_filter(number_of(&word));
        } else if (!strcmp(option, "--directory")) {
            directory = value_of(&word);
        } else if (!strcmp(option, "--umask")) {
            umask((mode_t)strtoul(value_of(&word), nullptr, 8));
        } else if (!strcmp(option, "--limit")) {
            add(&limits, value_of(&word));
        } else if (!strcmp(option, "--ids")) {
            uid_map = value_of(&word);
            gid_map = value_of(&word);
        } else if (!strcmp(option, "--user")) {
            parse_user(value_of(&word));
        } else if (!strcmp(option, "--capabilities")) {
            capabilities = strtoull(value_of(&word), nullptr, 16);
        } else if (!strcmp(option, "--set-id")) {
            set_id = 1;
            gainable = strtoull(value_of(&word), nullptr, 16);
        } else if (!strcmp(option, "--exec-root")) {
            exec_root = 1;
            exec_capabilities = strtoull(value_of(&word), nullptr, 16);
        } else if (!strcmp(option, "--same-group")) {
            same_group = 1;
        } else if (!strcmp(option, "--terminal")) {
            terminal = 1;
        } else if (!strcmp(option, "--wait-all")) {
            wait_all = 1;
        } else if (!strcmp(option, "--line")) {
            line = number_of(&word);
        } else if (!strcmp(option, "--life")) {
            life = number_of(&word);
        } else if (!strcmp(option, "--control")) {
            control = number_of(&word);
        } else if (!strcmp(option, "--restart")) {
            restart_ms = (long long)(strtod(value_of(&word), nullptr) * 1000);
        } else {
            misused(option);
        }
    }
    if (!*word || !word[1]) {
        misused("--");
    }
    command = word + 1;
    if (set_id && users < 0) {
        misused("--set-id without --users"); /* a program could become the host's root */
    }
    if (exec_root && !pid_one) {
        misused("--exec-root without --pid-1");
    }
    if (getpid() != 1) {
        misused("not process 1 of a pid namespace");
    }
}

/* ---- on the host ---------------------------------------------------------------------------------------------- */

/* Create a user and mount namespace, then wait for the launcher to write the id maps. */
static void enter_stage(int ready, int go)
{
    char byte;
    must(unshare(CLONE_NEWUSER | CLONE_NEWNS), "user namespace");
    must(mount(nullptr, "/", nullptr, MS_REC | MS_SLAVE, nullptr), "mounts");
    if (write(ready, "", 1) != 1 || read(go, &byte, 1) != 1) {
        die(EXIT_OWN, "user namespace", "the launcher exited before it wrote the id maps");
    }
    close(ready);
    close(go);
}

/* Open a directory as descriptor `number`, for use in overlay options. Symlinks below `base` are refused, because
 * that part is untrusted. */
static void open_directory(int number, const char *base, const char *beneath)
{
    struct open_how how = {.flags = O_PATH | O_DIRECTORY, .resolve = RESOLVE_BENEATH | RESOLVE_NO_SYMLINKS};
    int at = open(base, O_PATH | O_DIRECTORY);
    must(at, base);
    int fd = (int)syscall(SYS_openat2, at, beneath, &how, sizeof how);
    must(fd, beneath);
    must(dup3(fd, number, O_CLOEXEC), beneath);
    close(fd);
    close(at);
}

/* As PID 1 of a new namespace, do what is otherwise left to bubblewrap, except for setting no-new-privileges. */
static void enter_root(const char *root, const char *hostname)
{
    must(unshare(CLONE_NEWNS | CLONE_NEWIPC | CLONE_NEWUTS | CLONE_NEWCGROUP), "namespaces");
    if (hostname) {
        must(sethostname(hostname, strlen(hostname)), "host name");
    }
    must(mount(nullptr, "/", nullptr, MS_REC | MS_PRIVATE, nullptr), "private mounts");
    must(chdir(root), root);
    must(syscall(SYS_pivot_root, ".", "."), "pivot_root"); /* stacks the old root on the new one */
    must(umount2(".", MNT_DETACH), "unmount the host");
    must(chdir("/"), root);
}

/* Enter cgroups and namespaces, mount overlays, then exec PROGRAM.
 *
 * Moving a process into a v2 cgroup waits for an RCU grace period, 10 ms or more. So with --born-in we clone a
 * sibling directly into the cgroup, write its PID to the --pid file, and exit. On v1, writing `0` to `tasks` is
 * fast. With --root the sibling is the container's PID 1, so its PID follows again in bubblewrap's format. */
static void before(char **word)
{
    int born_in = -1, pid_file = -1;
    const char *root = nullptr, *hostname = nullptr;
    for (word += 2; *word && strcmp(*word, "--") != 0; word++) {
        if (!strcmp(*word, "--group")) {
            int fd = number_of(&word);
            must(write(fd, "0", 1), "cgroup");
            close(fd);
        } else if (!strcmp(*word, "--network")) {
            int fd = number_of(&word);
            must(setns(fd, CLONE_NEWNET), "network namespace");
            close(fd);
        } else if (!strcmp(*word, "--born-in")) {
            born_in = number_of(&word);
        } else if (!strcmp(*word, "--stage")) {
            int ready = number_of(&word);
            enter_stage(ready, number_of(&word));
        } else if (!strcmp(*word, "--join")) {
            int fd = number_of(&word);
            must(setns(fd, CLONE_NEWUSER), "user namespace");
            must(unshare(CLONE_NEWNS), "mounts");
            must(mount(nullptr, "/", nullptr, MS_REC | MS_SLAVE, nullptr), "mounts");
            close(fd);
        } else if (!strcmp(*word, "--directory")) {
            int number = number_of(&word);
            const char *base = value_of(&word);
            open_directory(number, base, value_of(&word));
        } else if (!strcmp(*word, "--overlay")) {
            const char *place = value_of(&word);
            must(mount("overlay", place, "overlay", 0, value_of(&word)), place);
        } else if (!strcmp(*word, "--pid")) {
            pid_file = number_of(&word);
        } else if (!strcmp(*word, "--root")) {
            root = value_of(&word);
        } else if (!strcmp(*word, "--hostname")) {
            hostname = value_of(&word);
        } else {
            misused(*word);
        }
    }
    if (!*word || !word[1]) {
        misused("--before");
    }
    if (born_in >= 0 || root) {
        struct clone_args how = {.flags = CLONE_PARENT | (root ? CLONE_NEWPID : 0)};
        if (born_in >= 0) {
            how.flags |= CLONE_INTO_CGROUP;
            how.cgroup = (uint64_t)born_in;
        }
        int told[2]; /* closes when we exit: bubblewrap writes to the same file, and must come second */
        char byte;
        must(pipe2(told, O_CLOEXEC), "pipe");
        long pid = syscall(SYS_clone3, &how, sizeof how);
        must(pid, "cgroup");
        if (pid > 0) {
            must(dprintf(pid_file, "%ld\n", pid), "pid file");
            if (root) {
                must(dprintf(pid_file, "{\"child-pid\": %ld}\n", pid), "pid file");
            }
            _exit(0);
        }
        close(told[1]);
        must(read(told[0], &byte, 1), "cgroup");
        close(born_in);
    }
    if (root) {
        enter_root(root, hostname);
    }
    execve(word[1], word + 1, (char *[]){nullptr});
    fail(word[1]);
}

/* ---- mounts --------------------------------------------------------------------------------------------------- */

static const unsigned long PSEUDO = MS_NOSUID | MS_NODEV | MS_NOEXEC;

static void cover_with_itself(const char *path)
{
    if (access(path, F_OK) == 0) {
        must(mount(path, path, nullptr, MS_BIND | MS_REC, nullptr), path);
        must(mount(nullptr, path, nullptr, MS_BIND | MS_REMOUNT | MS_RDONLY | PSEUDO, nullptr), path);
    }
}

static void hide(const char *path)
{
    struct stat status;
    if (stat(path, &status) < 0) {
        return;
    }
    if (S_ISDIR(status.st_mode)) {
        must(mount("none", path, "tmpfs", MS_RDONLY | PSEUDO, "size=4k,nr_inodes=1"), path);
    } else {
        must(mount("/dev/null", path, nullptr, MS_BIND, nullptr), path);
    }
}

/* Masked paths expose the host or wake hardware, even without privileges. Read-only paths could change the host. */
static const char *const HIDDEN[] = {
    "/proc/acpi", "/proc/asound", "/proc/interrupts", "/proc/kcore", "/proc/keys", "/proc/latency_stats",
    "/proc/timer_list", "/proc/timer_stats", "/proc/sched_debug", "/proc/scsi",
    "/sys/firmware", "/sys/devices/virtual/powercap", nullptr,
};
static const char *const READ_ONLY[] = {
    "/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger", nullptr,
};

/* bubblewrap binds the host's own device nodes, so root inside must not change their mode or owner. */
static const char *const DEVICES[] = {
    "/dev/full", "/dev/null", "/dev/random", "/dev/tty", "/dev/urandom", "/dev/zero", nullptr,
};

static void protect_devices(void)
{
    uint64_t read_only[] = {MS_RDONLY, 0, 0, 0}; /* struct mount_attr, which older C libraries lack */
    struct stat status;
    for (const char *const *path = DEVICES; *path; path++) {
        if (stat(*path, &status) == 0 && status.st_uid == 0) {
            must(syscall(SYS_mount_setattr, -1, *path, 0, read_only, sizeof read_only), *path);
        }
    }
}

static void write_setting(const char *path, const char *text)
{
    int fd = open(path, O_WRONLY | O_CLOEXEC);
    errno = fd < 0 ? errno : EINVAL; /* for a value that is accepted only in part */
    if (fd < 0 || write(fd, text, strlen(text)) != (ssize_t)strlen(text)) {
        fail(path);
    }
    close(fd);
}

/* The launcher's /dev says what is wanted: terminals get the group of /dev/pts unless that is root's, and message
 * queues are shown if they have a mount point. */
static void mount_devices(void)
{
    struct stat status;
    char options[64] = "newinstance,ptmxmode=0666,mode=0620";
    if (stat("/dev/pts", &status) == 0 && status.st_gid != 0) {
        snprintf(options + strlen(options), sizeof options - strlen(options), ",gid=%u", (unsigned int)status.st_gid);
    }
    must(mount("devpts", "/dev/pts", "devpts", MS_NOSUID | MS_NOEXEC, options), "/dev/pts");
    if (mount("mqueue", "/dev/mqueue", "mqueue", PSEUDO, nullptr) < 0 && errno != ENOENT && errno != ENODEV) {
        fail("/dev/mqueue");
    }
}

static void arrange_mounts(void)
{
    if (system_mounts) {
        must(mount(nullptr, "/", nullptr, MS_REC | MS_PRIVATE, nullptr), "private mounts");
        must(mount("sysfs", "/sys", "sysfs", MS_RDONLY | PSEUDO, nullptr), "/sys"); /* first: cgroups are moved into it */
    }
    for (int i = 0; i < moves.count; i += 2) {
        must(mount(moves.items[i], moves.items[i + 1], nullptr, MS_MOVE, nullptr), moves.items[i + 1]);
        if (!system_mounts && rmdir(moves.items[i]) < 0) {
            unlink(moves.items[i]); /* if this fails too, a harmless empty mount point remains */
        }
    }
    if (system_mounts) {
        must(mount("proc", "/proc", "proc", PSEUDO, nullptr), "/proc");
        mount_devices();
    } else if (pid_one) {
        must(mount("proc", "/proc", "proc", PSEUDO, nullptr), "/proc"); /* bubblewrap's shows the outer namespace */
    }
    for (int i = 0; i < sysctls.count; i += 2) {
        write_setting(sysctls.items[i], sysctls.items[i + 1]);
    }
    /* With CAP_SYS_ADMIN these mounts could be removed anyway, and they would prevent mounting a new /proc. */
    for (const char *const *path = READ_ONLY; *path && !(capabilities >> CAP_SYS_ADMIN & 1); path++) {
        cover_with_itself(*path);
    }
    if (!system_mounts) {
        protect_devices();
        return;
    }
    for (const char *const *path = HIDDEN; *path; path++) {
        hide(*path);
    }
}

/* ---- credentials ------------------------------------------------------------------------------------------------ */

static void drop_bounding_set(void)
{
    for (int number = 0; number <= CAPABILITIES_MAX; number++) {
        if (!((capabilities | gainable) >> number & 1) && prctl(PR_CAPBSET_DROP, number, 0, 0, 0) < 0 && errno != EINVAL) {
            fail("capabilities");
        }
    }
}

/* Id maps can only be written from outside a user namespace, so a child stays behind to do it. */
static void enter_user_namespace(void)
{
    int entered[2], status;
    must(pipe2(entered, O_CLOEXEC), "pipe");
    pid_t outside = fork();
    must(outside, "fork");
    if (outside == 0) {
        char byte;
        close(entered[1]);
        if (read(entered[0], &byte, 1) == 0) { /* the parent has entered and closed its end */
            write_setting("/proc/1/uid_map", uid_map);
            write_setting("/proc/1/gid_map", gid_map);
        }
        _exit(0);
    }
    must(unshare(CLONE_NEWUSER), "user namespace");
    close(entered[0]);
    close(entered[1]);
    if (waitpid(outside, &status, 0) != outside || status != 0) {
        die(EXIT_OWN, "user namespace", "cannot write its id maps");
    }
}

/* A user namespace that maps a single id forbids setgroups(2). */
static int may_set_groups(void)
{
    char word[8] = "";
    int fd = open("/proc/self/setgroups", O_RDONLY | O_CLOEXEC);
    ssize_t length = fd < 0 ? 0 : read(fd, word, sizeof word - 1);
    close(fd);
    return length <= 0 || strncmp(word, "deny", 4) != 0;
}

static void become_user(void)
{
    drop_bounding_set();
    if (uid_map) {
        enter_user_namespace(); /* which restores all capabilities */
        drop_bounding_set();
    } else if (users >= 0) {
        must(setns(users, CLONE_NEWUSER), "user namespace");
        close(users);
        drop_bounding_set();
    }
    if (own_user) {
        must(prctl(PR_SET_KEEPCAPS, 1, 0, 0, 0), "capabilities");
        if ((pid_one ? groups_allowed : may_set_groups()) || id_count > 2) {
            /* With the primary group, so that a set-group-id program cannot shed it. */
            must(setgroups((size_t)id_count - 1, ids + 1), "supplementary groups");
        }
        must(setresgid(ids[1], ids[1], ids[1]), "group");
        must(setresuid(ids[0], ids[0], ids[0]), "user");
    }
    struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
    uint32_t low = (uint32_t)capabilities, high = (uint32_t)(capabilities >> 32);
    struct __user_cap_data_struct sets[2] = {{low, low, low}, {high, high, high}};
    /* Root regains its capabilities at exec anyway, and the users that an entrypoint switches to must inherit none. */
    int inherit = users < 0 || geteuid() != 0;
    if (!inherit) {
        sets[0].inheritable = sets[1].inheritable = 0;
    }
    if (system_mounts && capabilities >> CAP_SETUID & 1) { /* to signal a process that has switched user; lost at exec */
        sets[0].effective = sets[0].permitted |= 1U << CAP_KILL;
    }
    if (set_id) { /* to exec as any user and signal it, and for allow_filters(); lost at exec too */
        sets[0].effective = sets[0].permitted |= 1U << CAP_KILL | 1U << CAP_SETUID | 1U << CAP_SETGID;
        sets[0].permitted |= 1U << CAP_SYS_ADMIN;
    }
    if (exec_root) { /* under no-new-privileges, an exec gains only what was permitted before it */
        sets[0].effective |= 1U << CAP_KILL | 1U << CAP_SETUID | 1U << CAP_SETGID;
        sets[0].permitted |= sets[0].effective | (uint32_t)exec_capabilities;
        sets[1].permitted |= (uint32_t)(exec_capabilities >> 32);
    }
    must(syscall(SYS_capset, &header, sets), "capabilities");
    for (int number = 0; number <= CAPABILITIES_MAX; number++) {
        if (inherit && capabilities >> number & 1) {
            must(prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE, number, 0, 0), "capabilities");
        }
    }
    must(prctl(PR_SET_DUMPABLE, 0, 0, 0, 0), "dumpable");
}

/* Without no-new-privileges, installing a seccomp filter needs CAP_SYS_ADMIN in our own user namespace. */
static void allow_filters(void)
{
    struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
    struct __user_cap_data_struct sets[2];
    must(syscall(SYS_capget, &header, sets), "capabilities");
    sets[0].effective |= 1U << CAP_SYS_ADMIN;
    must(syscall(SYS_capset, &header, sets), "capabilities");
}

static void set_limits(void)
{
    for (int i = 0; i < limits.count; i++) {
        int number;
        unsigned long long soft, hard;
        if (sscanf(limits.items[i], "%d:%llu:%llu", &number, &soft, &hard) != 3) {
            misused(limits.items[i]);
        }
        must(setrlimit(number, &(struct rlimit){soft, hard}), "resource limit");
    }
}

static bool is_kept(int fd)
{
    for (int i = 0; i < keep.count; i++) {
        if (atoi(keep.items[i]) == fd) {
            return 1;
        }
    }
    return 0;
}

/* Close everything above stderr except --keep descriptors and our own, which become close-on-exec. */
static void close_descriptors(void)
{
    int own[5 + 3 * STREAMS_MAX] = {report, life, control, line, users}, count = 5, highest = STDERR_FILENO;
    for (int i = 0; i < stream_count; i++) {
        own[count++] = streams[i].source;
        for (int j = 0; j < streams[i].sink_count; j++) {
            own[count++] = streams[i].sinks[j].fd;
        }
    }
    for (int i = 0; i < count; i++) {
        highest = own[i] > highest ? own[i] : highest;
        if (own[i] >= 0) {
            must(fcntl(own[i], F_SETFD, FD_CLOEXEC), "descriptor");
        }
    }
    for (int i = 0; i < keep.count; i++) {
        highest = atoi(keep.items[i]) > highest ? atoi(keep.items[i]) : highest;
    }
    for (int fd = STDERR_FILENO + 1; fd <= highest; fd++) {
        int needed = is_kept(fd);
        for (int i = 0; i < count; i++) {
            needed |= fd == own[i];
        }
        if (!needed) {
            close(fd);
        }
    }
    must(syscall(SYS_close_range, highest + 1, ~0U, 0), "descriptors");
}

/* ---- programs ------------------------------------------------------------------------------------------------- */

/* Exec a program, searching its own PATH if the name has no slash. Returns on failure, with errno set. */
static void search(char **words, char **variables)
{
    const char *path = "";
    for (char **variable = variables; *variable; variable++) {
        path = strncmp(*variable, "PATH=", 5) ? path : *variable + 5;
    }
    int reason = ENOENT;
    for (size_t length; !strchr(words[0], '/') && *path; path += length + !!path[length]) {
        char place[PATH_MAX];
        length = strcspn(path, ":");
        if (snprintf(place, sizeof place, "%.*s/%s", (int)length, length ? path : ".", words[0]) < PATH_MAX) {
            execve(place, words, variables);
            reason = errno == ENOENT || errno == ENOTDIR ? reason : errno;
        }
    }
    errno = reason;
    if (strchr(words[0], '/')) {
        execve(words[0], words, variables);
    }
}

/* In a child: reset signals, install seccomp filters and exec. Never returns. */
static void execute(char **words, char **variables)
{
    /* sigaction() refuses the C library's own two signals, which posix_spawn() leaves ignored. */
    static const struct sigaction standard; /* zeros are SIG_DFL in the kernel's smaller struct too */
    for (int number = 1; number <= SIGRTMAX; number++) {
        syscall(SYS_rt_sigaction, number, &standard, nullptr, sizeof(uint64_t)); /* fails for KILL and STOP */
    }
    for (int i = 0; i < ignored.count; i++) {
        signal(atoi(ignored.items[i]), SIG_IGN);
    }
    const char *what = directory;
    if (chdir(directory) == 0) {
        if (set_id) {
            allow_filters();
        }
        for (int i = 0; i < filter_count; i++) {
            must(syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, 0, &filters[i]), "seccomp filter");
        }
        sigset_t none;
        sigemptyset(&none);
        sigprocmask(SIG_SETMASK, &none, nullptr);
        search(words, variables);
        what = words[0];
    }
    die(errno == ENOENT || errno == ENOTDIR ? EXIT_NOT_FOUND : EXIT_NOT_EXECUTABLE, what, strerror(errno));
}

static void fill_in_pid(void)
{
    char **next = environment;
    while (*next) {
        next++;
    }
    for (int i = 0; i < pid_names.count; i++) {
        size_t size = strlen(pid_names.items[i]) + 1 + DECIMAL_MAX;
        char *text = malloc(size);
        if (!text) {
            fail("memory");
        }
        snprintf(text, size, "%s=%d", pid_names.items[i], (int)getpid());
        *next++ = text;
    }
}

/* Fork and exec the main process, report success to the launcher, and return the PID. */
static pid_t start_main(void)
{
    int failed[2]; /* closed by the exec that succeeds */
    must(pipe2(failed, O_CLOEXEC), "pipe");
    pid_t pid = fork();
    must(pid, "fork");
    if (pid == 0) {
        exec_failed = failed[1];
        if (pid_one) {
            exec_root = 0; /* the main process gets none of that */
            arrange_mounts(); /* here, so that /proc shows the nested namespace */
            become_user();
        }
        if (!same_group) {
            must(setpgid(0, 0), "process group");
        }
        if (terminal) {
            must(tcsetpgrp(STDIN_FILENO, getpid()), "terminal"); /* the resulting SIGTTOU is still blocked */
        }
        /* exec closes `failed` before it renames the process, and lithos_ps hides processes named manor-init. */
        const char *name = strrchr(command[0], '/');
        prctl(PR_SET_NAME, name ? name + 1 : command[0], 0, 0, 0);
        for (int i = 0; i < closed.count; i++) {
            close(atoi(closed.items[i]));
        }
        fill_in_pid();
        execute(command, environment);
    }
    if (pid_one) {
        gainable |= exec_capabilities;
        become_user();
    }
    char byte;
    close(failed[1]);
    int runs = read(failed[0], &byte, 1) == 0;
    if (runs && report >= 0 && write(report, "", 1) < 0) {
        fail("cannot report the start to the launcher");
    }
    close(failed[0]);
    if (report >= 0 && !terminal) {
        close(report);
        report = -1;
    }
    return pid;
}

/* ---- status file ------------------------------------------------------------------------------------------------ */

static struct {
    int starts, ends;
    char how[24];
    long long at;
} state = {.how = "-"};

static long long now_ms(void)
{
    struct timespec time;
    clock_gettime(CLOCK_BOOTTIME, &time);
    return time.tv_sec * 1000LL + time.tv_nsec / 1000000;
}

/* Rewrite the --life file in one fixed-length write: STARTS ENDS HOW AT. HOW is `-`, `exit:7`, `signal:9` or
 * `signal:11+core`; AT is the time of the last start or exit in ms since boot. */
static void note(const char *how)
{
    char text[80];
    snprintf(state.how, sizeof state.how, "%s", how);
    state.at = now_ms();
    int length = snprintf(text, sizeof text, "%10d %10d %-16s %16lld\n", state.starts, state.ends, state.how, state.at);
    if (life >= 0 && pwrite(life, text, (size_t)length, 0) < 0) {
        say("life", strerror(errno)); /* a full disk must not stop the container */
    }
}

static void note_end(int status)
{
    char how[24];
    if (WIFSIGNALED(status)) {
        snprintf(how, sizeof how, "signal:%d%s", WTERMSIG(status), WCOREDUMP(status) ? "+core" : "");
    } else {
        snprintf(how, sizeof how, "exit:%d", WEXITSTATUS(status));
    }
    state.ends++;
    note(how);
}

/* ---- exec requests ---------------------------------------------------------------------------------------------- */

/* The entry MANOR_MAIN_ENVIRON=1 selects the main process's initial environment. Entries before it are set on top
 * of that. Entries after it are for an older manor-init, and are ignored. */
static char **requested_environment(char **variables)
{
    char **marker = variables;
    while (*marker && strcmp(*marker, "MANOR_MAIN_ENVIRON=1") != 0) {
        marker++;
    }
    if (!*marker) {
        return variables;
    }
    environ = environment;
    for (char **given = variables; given < marker; given++) {
        must(putenv(*given) ? -1 : 0, "environment");
    }
    return environ;
}

/* In a child: exec a requested program. If its first word is EXEC_OPTIONS, these follow: a directory and
 * UID:GID[:GROUP...], either of which may be empty; then NAME=VALUE entries, "--", and the program. An older manor-init
 * fails to find a program of that name, so it never runs the real one as the wrong user. */
#define EXEC_OPTIONS "restart this container to use exec options"
static void execute_request(char **words, char **variables)
{
    if (strcmp(words[0], EXEC_OPTIONS) != 0 || !words[1] || !words[2]) {
        execute(words, variables);
    }
    directory = *words[1] ? words[1] : directory;
    gid_t numbers[64];
    size_t count = 0;
    for (char *part = strtok(words[2], ":"); part && count < 64; part = strtok(nullptr, ":")) {
        numbers[count++] = (gid_t)strtoul(part, nullptr, 10);
    }
    if (count >= 2 && (numbers[0] != getuid() || numbers[1] != getgid())) {
        must(setgroups(count - 1, numbers + 1), "cannot switch user");
        must(setresgid(numbers[1], numbers[1], numbers[1]), "cannot switch user");
        must(setresuid(numbers[0], numbers[0], numbers[0]), "cannot switch user");
        must(prctl(PR_SET_DUMPABLE, 0, 0, 0, 0), "dumpable"); /* the switch has reset it to fs.suid_dumpable */
    }
    environ = variables;
    for (words += 3; *words && strcmp(*words, "--") != 0; words++) {
        must(putenv(*words) ? -1 : 0, "environment");
    }
    if (!words[0] || !words[1]) {
        die(EXIT_OWN, "exec", "a program is missing");
    }
    execute(words + 1, environ);
}

/* Reap the children that have exited. Returns 1, with its status, if `program` is among them. */
static bool has_exited(pid_t program, int *status)
{
    for (pid_t pid; (pid = waitpid(-1, status, WNOHANG)) > 0;) {
        if (pid == program) {
            return 1;
        }
    }
    return 0;
}

/* Hang up on the client, and stay until every process that its program left behind has exited. */
[[noreturn]] static void outlive_orphans(void)
{
    syscall(SYS_close_range, 0, ~0U, 0);
    while (wait(nullptr) > 0) {
    }
    _exit(0);
}

/* Serve one exec request: run a program as the main process's user and reply with its status in decimal.
 *
 * The request is one packet of NUL-terminated strings: argument count, arguments, environment. It may carry three
 * descriptors for stdio, and a fourth, a memfd, with a request too long for a packet. Hanging up kills the program.
 * The socket's path is outside the container.
 *
 * With --pid-1 we adopt the program's orphans, which the main process would inherit otherwise. PostgreSQL takes an
 * unknown child that fails or is killed for a crash of its own, and drops every connection. */
static void serve(int connection)
{
    static char request[REQUEST_MAX + 1];
    union {
        char bytes[CMSG_SPACE(4 * sizeof(int))];
        struct cmsghdr align;
    } passed;
    struct iovec into = {request, REQUEST_MAX};
    struct msghdr message = {.msg_iov = &into, .msg_iovlen = 1, .msg_control = &passed, .msg_controllen = sizeof passed};
    ssize_t size = recvmsg(connection, &message, MSG_CMSG_CLOEXEC);
    if (size <= 0 || message.msg_flags & MSG_TRUNC) {
        _exit(0);
    }
    struct cmsghdr *header = CMSG_FIRSTHDR(&message);
    size_t bytes = (size_t)size, count = 0;
    int given[4];
    if (header) {
        count = (header->cmsg_len - CMSG_LEN(0)) / sizeof *given;
        memcpy(given, CMSG_DATA(header), count * sizeof *given);
    }
    report = count < 3 ? -1 : given[2]; /* failures go to the stderr of the request */
    stream_count = 0;
    char *text = count == 4 ? content_of(given[3], &bytes) : request;
    if (!bytes || text[bytes - 1]) {
        _exit(0);
    }
    char **items = vector_of(text, bytes, 1), **variables = items;
    int words = atoi(items[0]);
    while (*variables && variables - items <= words) {
        variables++;
    }
    if (words < 1 || variables - items <= words) {
        _exit(0);
    }
    char **program = calloc((size_t)words + 1, sizeof *program);
    if (!program) {
        fail("memory");
    }
    memcpy(program, items + 1, (size_t)words * sizeof *program);
    must(prctl(PR_SET_CHILD_SUBREAPER, pid_one, 0, 0, 0), "subreaper");
    pid_t pid = fork();
    if (pid < 0) {
        fail("fork"); /* usually `pids-limit` */
    }
    if (pid == 0) {
        setsid();
        if (count < 3) {
            given[0] = given[1] = given[2] = open("/dev/null", O_RDWR | O_CLOEXEC);
        }
        for (int fd = 0; fd < 3; fd++) {
            dup2(given[fd], fd);
        }
        ioctl(STDIN_FILENO, TIOCSCTTY, 0); /* succeeds only for an unclaimed terminal */
        syscall(SYS_close_range, STDERR_FILENO + 1, ~0U, 0);
        report = -1;
        execute_request(program, requested_environment(variables));
    }
    sigset_t child;
    sigemptyset(&child);
    sigaddset(&child, SIGCHLD);
    struct pollfd events[] = {{connection, POLLIN, 0}, {signalfd(-1, &child, SFD_CLOEXEC), POLLIN, 0}};
    int status;
    while (!has_exited(pid, &status)) {
        struct signalfd_siginfo info;
        poll(events, 2, -1);
        if (events[0].revents) { /* more data or end of file: the client has cancelled */
            kill(-pid, SIGKILL);
            kill(pid, SIGKILL);
            waitpid(pid, &status, 0); /* the client may be waiting for it to be gone */
            outlive_orphans();
        }
        if (events[1].revents && read(events[1].fd, &info, sizeof info) < 0) {
            fail("signals");
        }
    }
    char answer[DECIMAL_MAX];
    int length = snprintf(answer, sizeof answer, "%d", WIFSIGNALED(status) ? 128 + WTERMSIG(status) : WEXITSTATUS(status));
    send(connection, answer, (size_t)length, MSG_NOSIGNAL);
    outlive_orphans();
}

/* ---- output --------------------------------------------------------------------------------------------------- */

static struct sink *unfinished_sink(struct stream *stream)
{
    for (int i = 0; i < stream->sink_count; i++) {
        if (stream->sinks[i].written < stream->length) {
            return &stream->sinks[i];
        }
    }
    return nullptr;
}

/* A slow sink stops us from reading, which blocks the container's writes, but never our handling of signals. */
static struct pollfd awaited_event(struct stream *stream)
{
    struct sink *sink = unfinished_sink(stream);
    return sink ? (struct pollfd){sink->fd, POLLOUT, 0} : (struct pollfd){stream->source, POLLIN, 0};
}

/* If the log could not be opened, LOG is an unconnected socket on which its descriptor arrives later. */
static int receive_log(int placeholder)
{
    union {
        char bytes[CMSG_SPACE(sizeof(int))];
        struct cmsghdr align;
    } passed;
    struct msghdr message = {.msg_control = &passed, .msg_controllen = sizeof passed};
    if (recvmsg(placeholder, &message, MSG_DONTWAIT | MSG_CMSG_CLOEXEC) < 0 || !CMSG_FIRSTHDR(&message)) {
        return 0;
    }
    for (int i = 0; i < stream_count; i++) {
        struct sink *log = streams[i].sinks;
        close(log->fd);
        memcpy(&log->fd, CMSG_DATA(&passed.align), sizeof log->fd);
        log->can_block = 0;
    }
    return 1;
}

/* Do the one read or write that awaited_event() waited for. Returns the result of a read, else 0. */
static ssize_t copy_step(struct stream *stream)
{
    struct sink *sink = unfinished_sink(stream);
    if (!sink) {
        ssize_t length = read(stream->source, stream->buffer, sizeof stream->buffer);
        stream->length = length < 0 ? 0 : (size_t)length;
        stream->sinks[0].written = stream->sinks[1].written = 0;
        return length;
    }
    size_t left = stream->length - sink->written;
    ssize_t length = write(sink->fd, stream->buffer + sink->written, sink->can_block && left > PIPE_BUF ? PIPE_BUF : left);
    if (length > 0) {
        sink->written += (size_t)length;
    } else if (errno != EAGAIN && !(errno == ENOTCONN && sink == stream->sinks && receive_log(sink->fd))) {
        sink->written = stream->length; /* a full disk or a closed reader loses output, not the service */
    }
    return 0;
}

/* Copy what the pipes hold now. Later writes are not awaited: a surviving process could go on for ever. */
static void flush_output(void)
{
    for (struct stream *stream = streams; stream < streams + stream_count; stream++) {
        int left = 0;
        ioctl(stream->source, FIONREAD, &left);
        for (struct sink *sink; (sink = unfinished_sink(stream)) || left > 0;) {
            struct pollfd event = awaited_event(stream);
            if (poll(&event, 1, !sink ? 0 : sink == stream->sinks ? LOG_WAIT_MS : -1) == 0) {
                break;
            }
            left -= (int)copy_step(stream);
        }
    }
}

/* ---- process 1 ------------------------------------------------------------------------------------------------ */

static pid_t main_process;
static int status_of_main;
static int all_stopped; /* by TSTP from outside */
static int stopping; /* a stop signal has arrived: no more restarts */
static long long started_ms;

static void start(void)
{
    started_ms = now_ms();
    main_process = start_main();
    state.starts++; /* recorded after the exec, so a reader finds the process */
    note("-");
}

/* Reap children. Returns 1 when the container should exit. */
static int reap(void)
{
    for (;;) {
        int status;
        pid_t pid = waitpid(-1, &status, WNOHANG | (terminal ? WUNTRACED : 0));
        if (pid < 0 && errno == ECHILD) {
            return wait_all && !main_process;
        }
        if (pid <= 0) {
            return 0;
        }
        if (pid != main_process) {
            continue;
        }
        if (WIFSTOPPED(status)) {
            if (write(report, "s", 1) < 0) {
                return 0; /* the launcher is gone */
            }
            continue;
        }
        main_process = 0;
        status_of_main = WIFSIGNALED(status) ? 128 + WTERMSIG(status) : WEXITSTATUS(status);
        flush_output(); /* before the supervisor learns of the exit and logs it */
        note_end(status);
        if (!wait_all && (restart_ms < 0 || stopping)) {
            return 1;
        }
    }
}

/* Forward a signal from outside. Returns 1 when the container should exit. */
static int pass_on(const struct signalfd_siginfo *info)
{
    int number = (int)info->ssi_signo;
    if (info->ssi_pid != 0 || info->ssi_code == SI_KERNEL) {
        return 0;
    }
    number = number > SIGSYS ? SIGNAL_MAX - number : number;
    /* WINCH is a terminal resize, or the stop signal of some servers. With --restart there is no terminal. */
    stopping |= number != SIGCONT && number != SIGTSTP && (number != SIGWINCH || restart_ms >= 0);
    if (number == SIGTSTP) { /* suspend all processes, even those that handle TSTP */
        all_stopped = 1;
        kill(-1, SIGSTOP); /* from PID 1: every other process in the namespace */
    } else if (number == SIGCONT && !all_stopped && main_process) {
        kill(same_group ? main_process : -main_process, SIGCONT); /* it has been stopped by itself or its terminal */
    } else if (wait_all || number == SIGCONT) {
        all_stopped &= number != SIGCONT;
        kill(-1, number);
    } else if (main_process) {
        kill(main_process, number);
    }
    return stopping && !main_process && !wait_all;
}

static void run(void)
{
    sigset_t all;
    memset(&all, 0xff, sizeof all); /* musl's sigfillset() leaves out signal 34 */
    struct pollfd events[3 + STREAMS_MAX] = {
        {signalfd(-1, &all, SFD_CLOEXEC), POLLIN, 0}, {control, POLLIN, 0}, {line, 0, 0},
    };
    must(events[0].fd, "signals");
    for (;;) {
        long long wait_ms = -1;
        if (!main_process && !wait_all) {
            wait_ms = started_ms + restart_ms - now_ms();
            if (wait_ms <= 0) {
                start();
                continue;
            }
        }
        for (int i = 0; i < stream_count; i++) {
            events[3 + i] = awaited_event(&streams[i]);
        }
        if (poll(events, 3 + (nfds_t)stream_count, wait_ms > INT32_MAX ? INT32_MAX : (int)wait_ms) <= 0) {
            continue;
        }
        for (int i = 0; i < stream_count; i++) {
            if (events[3 + i].revents) {
                copy_step(&streams[i]);
            }
        }
        if (events[2].revents) {
            return; /* the launcher is gone */
        }
        if (events[1].revents) {
            int connection = accept4(control, nullptr, nullptr, SOCK_CLOEXEC);
            if (connection >= 0) {
                if (fork() == 0) {
                    serve(connection);
                }
                close(connection);
            }
        }
        struct signalfd_siginfo info;
        if (events[0].revents && read(events[0].fd, &info, sizeof info) == sizeof info) {
            /* Several deaths may arrive as one signal, so everything is reaped. */
            if (info.ssi_signo == SIGCHLD ? reap() : pass_on(&info)) {
                return;
            }
        }
    }
}

/* Be the init of `docker run --init`: an ordinary PID 1 inside the container that forwards signals and reaps zombies.
 * Unlike the outer manor-init it has nothing to protect, so programs can signal it and write to /proc/1/fd/1. */
static int be_parent_of(char **words, const sigset_t *all)
{
    prctl(PR_SET_NAME, "init", 0, 0, 0);
    pid_t child = fork();
    must(child, "fork");
    if (child == 0) {
        setpgid(0, 0);
        tcsetpgrp(STDIN_FILENO, getpid()); /* fails without a terminal */
        directory = ".";
        execute(words, environ);
    }
    for (;;) {
        int status, number = sigwaitinfo(all, nullptr);
        if (number > 0 && number != SIGCHLD) {
            kill(child, number);
        }
        for (pid_t pid; (pid = waitpid(-1, &status, WNOHANG)) > 0;) {
            if (pid == child) {
                return WIFSIGNALED(status) ? 128 + WTERMSIG(status) : WEXITSTATUS(status);
            }
        }
    }
}

int main(int argc, char **argv)
{
    sigset_t all;
    memset(&all, 0xff, sizeof all); /* musl's sigfillset() leaves out signal 34 */
    sigprocmask(SIG_SETMASK, &all, nullptr);
    signal(SIGCHLD, SIG_DFL); /* if the caller ignores it, the kernel discards the statuses of our children */
    if (argc > 1 && !strcmp(argv[1], "--before")) {
        before(argv);
    }
    if (argc > 2 && !strcmp(argv[1], "--parent-of")) {
        return be_parent_of(argv + 2, &all);
    }
    parse_options(argv);
    prctl(PR_SET_NAME, "manor-init", 0, 0, 0);
    size_t size = 0;
    char *text = environment_fd >= 0 ? content_of(environment_fd, &size) : nullptr;
    environment = vector_of(text, size, pid_names.count);
    if (pid_one) {
        groups_allowed = may_set_groups();
        must(unshare(CLONE_NEWPID), "PID namespace");
    } else {
        arrange_mounts();
    }
    if (leave >= 0 && read(leave, &(char){0}, 1) != 1) {
        die(EXIT_OWN, "not started", "the launcher exited or cancelled the start");
    }
    close_descriptors();
    set_limits();
    if (!pid_one) {
        become_user();
    }
    start();
    if (restart_ms < 0) {
        for (int i = 0; i < keep.count; i++) {
            close(atoi(keep.items[i])); /* with --restart they stay open for the next process */
        }
    }
    run();
    flush_output();
    return status_of_main;
}
