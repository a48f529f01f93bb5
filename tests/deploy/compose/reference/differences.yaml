# The observations that may differ from Docker's. Each key is a heading of docs/compose/differences.md,
# or the first words of a list item below it. The comments give the reasons.

Everywhere:
  "A service's name resolves to one address":
    # Clients cache addresses, and would lose requests in a rolling update.
    - "start/client/dns-addresses"
  "Standard input is an empty pipe":
    # A descriptor of the host's `/dev/null` could be used to change that file.
    - "start/defaults/stdin"
  "Root lacks `CAP_MKNOD`":
    # They have no effect in a user namespace.
    - "start/*capabilities"
  "CRLF inside a quoted value":
    # A checkout on Windows gives the same values.
    - "start/image-forms/env-DOUBLE"
  "With `network_mode: none`":
    # Java and Erlang look it up at their start.
    - "start/empty-entrypoint/hostname-resolves"
  "A tmpfs allows programs to run":
    # A service that is not root can always use it.
    - "start/file-forms/plain-tmpfs-executes"
    - "start/file-forms/tmpfs-over-directory"
  "A new volume without files":
    # Otherwise the service could not write to it.
    - "start/file-forms/volume-over-directory"

On a cluster:
  "There are no raw sockets":
    # A container could forge another's address.
    - "start/*/ping*"
  "Memory and processes are always limited":
    # The sandbox has default limits, and two processes are manor's own.
    - "start/limited-by-quota/memory"
    - "start/limited*/processes"
  "The variables `LITHOS_NAME` and `LITHOS_CONFIG`":
    # They name the instance, as in every lithos container.
    - "start/defaults/other-variables"

Files, mounts and limits on a cluster:
  "Set-id programs work only from the image":
    # A volume's files have the same owners on the node's disk, where the bit would mean the node's root.
    - "*:nosuid:/built/seed"
    - "*:nosuid:/writable"
    - "*:nosuid:/mounted"
    - "*:nosuid:/single"
    - "*:nosuid:/settings"
    - "*:nosuid:/etc/*"
    - "*:mode:/built/seed/setuid"
  "Devices work only in `/dev`":
    # The kernel leaves that to the node's root.
    - "*:nodev:*"
    - "*:process:Cap*-MKNOD"
  "`/proc`, `/sys` and the entries of `/dev`":
    # They belong to the node's root, which has no id in the container.
    - "*:owner:/proc"
    - "*:owner:/sys"
    - "*:owner:/dev"
    - "*:owner:/dev/[!s]*"
    - "*:owner:/dev/std*"
    - "*:mode:/dev"
  "Programs can run from `/dev/shm`":
    # `noexec` breaks programs that unpack a library there, and does not protect the node.
    - "*:noexec:/dev/shm"
    - "*:noexec:/run"
  "manor adds the directories `/config` and `/work`":
    # manor's build and its init use them.
    - "*:/config"
    - "*:/work"
    - "*:/dev/.*"
  "Mounted project files also appear below `/.manor`":
    # They travel in the service's image, because a node has no checkout.
    - "*:/.manor*"
    - "*:inode:/mounted*"
    - "*:inode:/single"
    - "*:inode:/settings"
  "Mounted project files have the mode 644 or 755":
    # git stores no other modes, and every checkout should deploy the same.
    - "*:mode:/settings"
  "A writable `./directory` belongs to the service's user":
    # The owner on your computer means nothing on a node.
    - "*:owner:/writable*"
    # It keeps deleted files from coming back after a move or a restore.
    - "*:xattrs:/writable"
  "Modification times differ":
    # They are copies. The files in those directories keep their times.
    - "*:time:/settings"
    - "*:time:/writable"
    - "*:time:/built/seed"
  "The terminal of `manor run`":
    # It is the SSH session's own terminal, so nothing has to relay it.
    - "*:/dev/console"
    - "*-run-tty:process:terminal-*"
  "`tty: true` gives a service no terminal":
    # Nobody can attach to a service, and its output goes to the log.
    - "root-service-tty:process:terminal*"
  "Core dumps are off":
    # That is the node's default, and a crash loop would fill its disk.
    - "*:limit:core-file-size"

Under `manor up`:
  "Files written outside volumes":
    # Every start is a new container, on an image that is rebuilt whenever an input has changed.
    - "re*/state/writable-layer"
  "Limits, `ulimits` and capabilities":
    # It runs without root, and without a cgroup of its own.
    - "start/limited*/memory"
    - "start/limited*/processes"
    - "start/limited*/cpu*"
    - "start/limited/nproc*"
    - "start/limited*/open-files*"
    - "start/limited-forms/no-core-files"
    - "start/limited-forms/stack*"
  "A program cannot gain privileges":
    # bubblewrap, which starts containers without root, sets `no-new-privileges`.
    - "start/defaults/no-new-privileges"
  "Secrets and configs belong to root":
    # They are files of the user who runs it.
    - "start/files/variable-secret-owner"
    - "start/file-forms/secret-owners"
    - "start/file-forms/config-owner"
  "A tmpfs belongs to root":
    # bubblewrap cannot give it an owner.
    - "start/file-forms/tmpfs-owner"
    - "start/file-forms/tmpfs-mode"
  "The variables `TERM` and `VAGGA_COMMAND`":
    # vagga runs the containers.
    - "start/*/env-TERM"
    - "start/defaults/other-variables"
  "Every run starts the one-off services again":
    # So does `docker compose up`; there is no separate restart.
    - "*/state/migration-runs"
    - "update/state/job-ran-at-most-twice"
