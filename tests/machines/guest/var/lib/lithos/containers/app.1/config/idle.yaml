kind: Daemon
user-id: 1000
executable: /bin/sleep
arguments: ["1000000"]
