"""Parse Compose files into the canonical model that `docker compose config` prints. Start with `loader.py`.

    dotenv, interpolation            variables
    variable_usage                   which of them the project needs, and from where
    schema, readers, short_syntax    YAML nodes to the long form of every key
    stray_extensions                 an `x-manor` that is misplaced or misspelled
    merge                            several files, `extends`, `!reset` and `!override`
    resolve                          profiles, defaults and references between services
    config_json                      the JSON of `docker compose config`

Unlike Docker Compose, values stay as written (`010`, `3.10`), and a one-letter volume is not a Windows drive.
"""
