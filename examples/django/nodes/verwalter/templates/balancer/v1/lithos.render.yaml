templates: { processes: processes.yaml.j2, nginx: nginx.conf.j2 }
commands:
- !Copy { src: "{{ files.nginx }}", dest: /etc/guestbook/balancer/nginx.conf, mode: 0644 }
- !Condition
  dirs-changed: [/etc/guestbook/balancer]
  commands:
  # A balancer that is not running yet will read the new file when it starts.
  - !Sh for slot in a b; do if pid=$(lithos_ps --pid balancer/nginx-$slot.0); then kill -HUP "$pid"; fi; done
- !RootCommand [lithos_switch, "{{ role }}", "{{ files.processes }}"]
