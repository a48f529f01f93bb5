"""Commands that deploy a project, change it or remove it, and `manor run`."""
