"""Metric sources: the kernel, cgroups, processes and applications.

Start with `readers.py`, which shows how a source adds samples to a tick. Metric names and labels follow node_exporter,
cAdvisor and the Prometheus client libraries.

Application metrics files are untrusted. A separate thread opens them with their writer's credentials. An exited
worker's counters are added to a base value. Summing floats in another order can lower the last digit, which `rate`
would take for a counter reset, so such a decrease is suppressed.
"""
