templates: { unit: wiki.service.j2 }
commands:
- !Copy { src: "{{ files.unit }}", dest: "/etc/systemd/system/{{ role }}.service" }
- !RootCommand [systemctl, daemon-reload]
- !RootCommand [systemctl, restart, "{{ role }}"]
