#!/bin/busybox sh
# PID 1 of the arm64 test machine. Prints PASS NAME for each check that succeeds.
if [ "${1-}" != moved ]; then # pivot_root(2) does not work on the initramfs itself
    busybox mkdir /new && busybox mount --bind / /new && cd /new && busybox mount --move . /
    exec busybox chroot . /init moved
fi
export PATH=/usr/sbin:/usr/bin
/bin/busybox --install -s /usr/bin
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs dev /dev
mount -t cgroup2 cgroup /sys/fs/cgroup
mount -t securityfs security /sys/kernel/security
insmod /overlay.ko
ip link set lo up
hostname arm
echo 0123456789abcdef0123456789abcdef > /etc/machine-id
printf 'root:x:0:0::/root:/bin/sh\nuser:x:1000:1000::/home/user:/bin/sh\nnobody:x:65534:65534::/:\n' > /etc/passwd
printf 'root:x:0:\nuser:x:1000:\n' > /etc/group
touch /etc/hosts /etc/resolv.conf
mkdir -p $(awk '$1 == "d" { print $2 }' /usr/lib/tmpfiles.d/manor.conf)
chmod -R a+w /usr/lib/python3* /usr/lib/manor # every user may cache bytecode

IMAGE=/var/lib/lithos/containers/app.1
mkdir -p $IMAGE && cd $IMAGE && mkdir bin config dev etc proc sys tmp
cp /bin/busybox bin/ && ln -s busybox bin/sh && touch etc/hosts etc/resolv.conf
cd /

# responds URL PATTERN: poll while the last background job runs.
responds() {
    for _ in $(seq 20); do
        wget -qO- "$1" 2> /dev/null | grep -E "$2" && return
        kill -0 $! && sleep 3 || break
    done
    false
}

lithos() {
    cat > $IMAGE/config/web.yaml << END
{kind: Daemon, user-id: 1000, group-id: 1000, executable: /bin/sh, arguments: [-c, "httpd -f -p 8000 -h /tmp & cp /proc/self/status /tmp; wait"],
 memory-limit: 64Mi, volumes: {/tmp: !Tmpfs {size: 1Mi, mode: 0o1777}}}
END
    echo '{allow-users: [1000], allow-groups: [1000]}' > /etc/lithos/sandboxes/app.yaml
    echo 'web: {image: app.1, config: /config/web.yaml}' > /etc/lithos/processes/app.yaml
    lithos_tree --log-stderr &
    responds http://127.0.0.1:8000/status '^Seccomp:.2'
}

cantal() {
    cantal-agent &
    responds 'http://127.0.0.1:22682/api/v1/query?query=node_uname_info' aarch64
}

verwalter() {
    echo 'roles-from-releases: true' > /etc/verwalter/verwalter.yaml
    /usr/bin/verwalter &
    responds http://127.0.0.1:8379/v1/schedule '"hash"'
}

# Ubuntu's restriction is a kernel patch. This profile imitates it: everything is allowed except user namespaces.
restricted_vagga() {
    su user -c 'cd && aa-exec -p restricted -- sh -c "/usr/bin/vagga machine"' 2>&1 | tee /dev/console
}

vagga_is_restricted() {
    kill -KILL -1 # the daemons would slow the rest down
    mkdir -p /home/user && tar -cf /home/user/image.tar -C $IMAGE bin
    cat > /home/user/vagga.yaml << END
containers: {box: {uids: [0], gids: [0], setup: [!Tar {url: ./image.tar}, !Sh "uname -m > /built"]}}
commands: {machine: !Command {container: box, run: "echo built on \$(cat /built)"}}
END
    chown -R user:user /home/user
    echo 'abi <abi/4.0>, profile restricted flags=(attach_disconnected) {
        /{,**} rwlkm, /** pix, capability, network, unix, signal, ptrace, mount, umount, pivot_root, }' | apparmor_parser --replace
    restricted_vagga | grep 'user namespace'
}

vagga_with_profile() {
    apparmor_parser --replace /usr/share/manor/apparmor
    restricted_vagga | grep 'built on aarch64'
}

for check in lithos cantal verwalter vagga_is_restricted vagga_with_profile; do
    $check && printf '\nPASS %s\n' $check
done
poweroff -f
