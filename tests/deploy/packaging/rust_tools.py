"""Make sudo-rs and the Rust coreutils the defaults of a Debian 13 system, as they are in Ubuntu 26.04."""

PACKAGES = ("sudo-rs", "rust-coreutils")
# Also adds the account `ubuntu`, as cloud-init does.
MAKE_DEFAULT = """
useradd --create-home --password '*' ubuntu
echo 'ubuntu ALL=(ALL) NOPASSWD:ALL' > /etc/sudoers.d/ubuntu
chmod 440 /etc/sudoers.d/ubuntu
chmod u+s /usr/lib/cargo/bin/sudo
ln -sf /usr/lib/cargo/bin/sudo /usr/bin/sudo
ln -sf /usr/lib/cargo/bin/visudo /usr/sbin/visudo
cp /usr/bin/ln /tmp/ln
for program in $(dpkg --listfiles coreutils | grep bin/); do
    [ ! -e "/usr/lib/cargo/bin/coreutils/${program##*/}" ] || /tmp/ln -f /usr/bin/coreutils "$program"
done
rm /tmp/ln
"""
