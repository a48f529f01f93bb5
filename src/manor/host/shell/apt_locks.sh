#!/bin/sh
# Functions for sharing apt with others, such as apt-daily. DPkg::Lock::Timeout covers neither its lists nor its archives.
# systemd-run also gets this text, and would expand a variable in braces.

# Prints the programs that hold one of apt's locks. apt in a container has the same paths, but other files.
# /proc/locks would be shorter to read, but it skips entries while other locks come and go.
apt_users() {
    find /proc/[0-9]*/fd -maxdepth 1 \( -lname '/var/lib/dpkg/lock*' -o -lname /var/lib/apt/lists/lock \
        -o -lname /var/cache/apt/archives/lock \) -printf '%h %f %l\n' 2>/dev/null |
        while read -r fds fd path; do
            process=$(dirname "$fds")
            if [ "$fds/$fd" -ef "$path" ] && grep -qs '^lock:' "$process/fdinfo/$fd"; then
                echo "$(cat "$process/comm") (PID $(basename "$process"))"
            fi
        done
}

# Waits until there are none. All waits of a script share five minutes.
apt_waited=0
wait_for_apt() {
    while apt_user=$(apt_users | head -n 1) && [ -n "$apt_user" ]; do
        [ "$apt_waited" != 0 ] || echo "manor: waiting for $apt_user, which locks apt" >&2
        [ "$apt_waited" -lt 300 ] || { echo "$apt_user still locks apt; try again when it has finished" >&2; exit 1; }
        apt_waited=$((apt_waited + 1))
        sleep 1
    done
}

# Runs a command when apt is free, and again if it fails while another program has taken a lock.
with_apt() {
    until wait_for_apt && "$@"; do
        [ -n "$(apt_users)" ] || return 1
    done
}
