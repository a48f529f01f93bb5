# shellcheck shell=sh
# Delete the account $1 if it has the comment $2, end its sessions, and print its name.
if [ "$(getent passwd "$1" | cut -d: -f5)" = "$2" ]; then
    usermod --expiredate 1 "$1"
    # These fail if it has no session.
    loginctl terminate-user "$1" 2>/dev/null || true
    pkill -KILL -u "$1" 2>/dev/null || true
    userdel --force --remove "$1"
    echo "$1"
fi
