"""The node package on other systems than this one: `make test-targets`."""
