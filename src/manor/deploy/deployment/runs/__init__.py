"""One-off containers and manual runs of jobs, for `manor run` and `manor wait`."""
