"""A virtual clock and a seeded network for deterministic simulation of the sans-IO protocol cores."""
