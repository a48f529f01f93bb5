"""The build steps of `setup:`. `step.py` defines the interface, and `registry.py` lists them."""
