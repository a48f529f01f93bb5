#!/bin/sh
# Functions for sharing apt with others, such as apt-daily. DPkg::Lock::Timeout covers neither its lists nor its archives.
# systemd-run also gets this text, and would expand a variable in braces.

# Prints the programs that hold one of apt's locks. apt in a container has the same paths, but other files.
apt_users() {
    lslocks -nr -o PATH,PID,COMMAND | grep -E '^/var/(lib/dpkg|lib/apt/lists|cache/apt/archives)/lock' |
        while read -r path pid name; do
            if [ "/proc/$pid/root$path" -ef "$path" ]; then echo "$name (PID $pid)"; fi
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
