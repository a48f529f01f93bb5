#!/bin/sh -eu
# Prints the fields of `requirements._Machine` as NAME=VALUE lines. $1: `_TRY_ID_MAPPING`; then the data directories.
# A check is skipped if its tool is not installed yet.
set +e
exec 2>/dev/null
export LC_ALL=C PATH="$PATH:/usr/sbin:/sbin"
has() { command -v "$1" >/dev/null; }
try_id_mapping=$1; shift

. ./apt_locks.sh
. ./id_mapping.sh
manor="$(dpkg-query -W -f '${db:Status-Status}' manor)"
[ ! -e /etc/manor/cluster.key ] || echo is_node=true
if [ "$manor" != installed ]; then
    systemctl list-jobs | grep -q ' cloud-final\.service' && echo awaits_cloud_init=true
    apt_users | sed 's/^/apt_user=/'
fi
case "$manor" in "" | not-installed | config-files)  # setup repairs its own interrupted installation
    apt-get --simulate check 2>&1 | sed -nE 's/^(E|Error): /apt_error=/p' | head -n 1
    dpkg-query -W -f '${db:Status-Status} ${Package}\n' | sed -nE 's/^(half-[a-z]*|unpacked) /unconfigured=/p'
esac

echo "kernel=$(uname -r)"
kind="$(systemd-detect-virt --container)" && echo "container=$kind"
[ -d "/lib/modules/$(uname -r)" ] || echo has_modules=false
grep -qx 1 /proc/sys/kernel/modules_disabled && echo loads_modules=false
grep -qx 0 /proc/sys/kernel/unprivileged_userns_clone && echo nests_namespaces=false
grep -q '^flags' /proc/cpuinfo && ! grep -qw sse4_2 /proc/cpuinfo && echo has_old_cpu=true
awk '$1 == "MemTotal:" { print "memory_mib=" int($2 / 1024) }' /proc/meminfo
[ -z "$(ip -4 route show default table all)" ] && [ -n "$(ip -6 route show default)" ] && echo is_ipv6_only=true
[ ! -e /etc/sudoers ] || grep -qE '^\s*[@#]include|verwalter' /etc/sudoers || echo reads_sudoers_d=false
client="${SSH_CONNECTION:-}"; client="${client%% *}"
if [ -n "$client" ] && ss -Htnp dst "[$client]" | grep -q '"sshd'; then  # not another server, such as Tailscale's
    sshd -T -C "user=${SUDO_USER:-root},host=$client,addr=$client" |
        grep -Eqx 'allowtcpforwarding (no|remote)|disableforwarding yes|permitopen none' && echo forwards_ports=false
fi
for path in /etc /usr /var/lib; do [ -w $path ] || echo "read_only=$path"; done

for kind in mnt pid ipc uts net user cgroup; do
    if grep -qx 0 /proc/sys/user/max_${kind}_namespaces; then
        echo "disabled_namespaces=$kind"
    elif has unshare && ! unshare "--$(echo $kind | sed s/mnt/mount/)" true; then
        echo "denied_namespaces=$kind"
    fi
done
unshare --mount sh -c '
    mount -nt tmpfs probe /tmp && cd /tmp && mknod null c 1 3 && true <null || { echo makes_devices=false; exit; }
    mkdir a b c && mount -nt overlay -o lowerdir=/tmp/a:/tmp/b probe /tmp/c || echo missing_modules=overlay
    mknod loop c 10 237 && true <loop || echo missing_modules=loop
    mknod tun c 10 200 && true <tun || echo missing_modules=tun'
has ip && unshare --net sh -c '
    ip link add type veth || echo missing_modules=veth
    ip link add type vxlan id 1 dstport 4789 || echo missing_modules=vxlan
    ! command -v nft >/dev/null || nft add table inet probe || echo missing_modules=nf_tables'

for path; do
    until [ -d "$path" ]; do path="$(dirname "$path")"; done
    echo "$path"
done | uniq | while read -r path; do
    df -Pk "$path" | awk 'NR == 2 { print "free_mib=" int($4 / 1024) }'  # Rust's df has no -m
    report_id_mapping "$try_id_mapping" "$path"
done
