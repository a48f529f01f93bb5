"""Load YAML config files into msgspec structs, with file:line:column in every error.

The package does not know what an option means: a tool's struct gives the types. Start with `loader.py`.

    yaml_tree, nodes, includes, globs     parse bytes into a size-limited tree of nodes
    expansion                             the limit on what variables and the like make of a file
    readers, *_reader(s)                  convert nodes to values by type hint
    units, file_modes, plain_data         sizes, durations, file modes, untyped values
    errors, problem_log, syntax_errors    error types, collection and wording
    files, display, polling               reading a user's file; tables and sizes; waiting with a deadline
    prompt                                the question that confirms a command
    findings                              the result of any check, and how it is printed
"""
