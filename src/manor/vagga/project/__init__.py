"""Project configuration: the schema of vagga.yaml and its loader."""
