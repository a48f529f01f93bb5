# What templates may do on this machine; owned by root, so that a deployment cannot widen it.
allow-commands: [lithos_switch, sh]
allow-paths: [/etc/guestbook/balancer/*]
