# shellcheck shell=sh
# Create the account $1, whose only SSH key is the line $2, and print this machine's host keys.
# An account without the comment $3 belongs to someone else, and is left alone.
if entry=$(getent passwd "$1"); then
    if [ "$(echo "$entry" | cut -d: -f5)" != "$3" ]; then
        echo "the account $1 exists, and manor did not create it; choose another name" >&2
        exit 1
    fi
else
    # Without PAM, sshd refuses a locked account even with a key. No password matches `*`.
    useradd --create-home --shell /bin/sh --password '*' --comment "$3" "$1"
fi
# As that user: root must not follow a symlink in its home.
echo "$2" | runuser -u "$1" -- sh -ec 'umask 077; cd; mkdir -p .ssh; cat > .ssh/authorized_keys'
cat /etc/ssh/ssh_host_*_key.pub
