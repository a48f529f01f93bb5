"""The command line: dispatch of project commands, and the built-in commands."""
