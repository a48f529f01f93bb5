"""lithos' files as frozen structs: the four kinds of config, container records, status.json and logs."""
