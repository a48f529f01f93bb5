# The scheduled job. In every second minute it outlasts both its period and the detection of a dead node.
kind: Command
user-id: 33
group-id: 33
executable: /bin/sh
arguments: [/config/record.sh, tick, sh, -c, 'exec sleep $(( $(date +%s) / 60 % 2 ? 28 : 2 ))']
environ: { PATH: "/usr/bin:/bin" }
volumes:
  /ledger: !Persistent { path: /ledger }
kill-timeout: 2
