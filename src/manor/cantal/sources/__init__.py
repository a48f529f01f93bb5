"""Metric sources: the kernel, cgroups, processes and applications.

Start with `readers.py`, which shows how a source adds samples to a tick. Metric names and labels follow node_exporter,
cAdvisor and the Prometheus client libraries.
"""
