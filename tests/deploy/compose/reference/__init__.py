"""Compare what containers observe under manor with a recording from a real Docker engine.

- `project/`: one Compose project that uses the supported keys and image settings, except those in `NOT_OBSERVABLE`;
  `forms.yaml` has their other forms. Its services run `bin/observe`, which prints what they see.
- `scenario.py`: the steps for every engine: start, restart a service, update the project, reboot the nodes.
- `docker.json`: Docker's observations, named `STEP/SERVICE/NAME`, and the versions that made them.
- `differences.yaml`: the observations that may differ, and why, for each item of Differences from Docker.
- `test_reference.py`: runs the steps on two manor nodes and under `manor up`, and compares.
"""
