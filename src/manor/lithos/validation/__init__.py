"""Validate the config files and resolve them into instances. The master and all commands share this code.

`results.py` defines the output, `resolve.py` handles one instance, and `machine_config.py` a whole machine.
"""
