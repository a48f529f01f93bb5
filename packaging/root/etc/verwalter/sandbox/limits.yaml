# What templates may do on this machine. It belongs to root, so that a deployment cannot widen it.
allow-commands: [lithos_switch]
allow-paths: []
