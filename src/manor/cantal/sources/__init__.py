"""What the kernel and the programs say, as samples.

Read `readers.py` first: how a source gives its samples to a tick. `machine.py` and `hardware.py` are tables of files
and of slower things; `containers.py`, `processes.py` and `app_metrics.py` follow what comes and goes.

Names and labels are those of node_exporter, cAdvisor and the client libraries. This room never knows who asks.
"""
