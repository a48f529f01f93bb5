"""Image builds: cache keys, build order, the builder, export and garbage collection."""
