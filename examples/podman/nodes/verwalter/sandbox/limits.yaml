allow-commands: [systemctl]
allow-paths: [/etc/systemd/system/*.service]
