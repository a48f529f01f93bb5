# What a role without a template of its own gets: lithos runs its daemons and knows its commands.
templates: { processes: processes.yaml.j2 }
commands:
- !RootCommand [lithos_switch, "{{ role }}", "{{ files.processes }}", --keep-going]
