"""The newest versions: `make test-future`.

The checkout's wheel is installed on conda-forge's newest Python with the newest dependencies, each of which must have a
wheel. That client uses three nodes of Debian unstable, whose image is built again each day. It already has nginx, Ceph,
buildah and restic, because test nodes reach no mirror. On a host with cgroup v1 controllers, the limits of the nodes'
systemd units have no effect.
"""
