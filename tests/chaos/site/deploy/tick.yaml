# The scheduled job. In every second minute, or on request, it outlasts its period and the detection of a dead node.
kind: Command
user-id: 33
group-id: 33
executable: /bin/sh
arguments: [/config/record.sh, tick, sh, -c, '[ ! -e /ledger/long ] || exec sleep 28; exec sleep $(( $(date +%s) / 60 % 2 ? 28 : 2 ))']
environ: { PATH: "/usr/bin:/bin" }
volumes:
  /ledger: !Persistent { path: /ledger }
kill-timeout: 2
