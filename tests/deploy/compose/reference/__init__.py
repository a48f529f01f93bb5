"""Compare what containers observe under manor with a recording from a real Docker engine.

- `project/`: one Compose project that uses the supported keys and image settings, except those in `NOT_OBSERVABLE`;
  `forms.yaml` has their other forms. Its services run `bin/observe`, which prints what they see.
- `scenario.py`: the steps for every engine: start, restart a service, update the project, reboot the nodes.
- `docker.json`: Docker's observations, named `STEP/SERVICE/NAME`, and the versions that made them.
- `differences.yaml`: the observations that may differ, and why, for each item of Differences from Docker.
- `test_reference.py`: runs the steps on two manor nodes and under `manor up`, and compares.

Run `make record-docker` after changing the project; the comparison itself needs no Docker. A difference fails the test
unless both `differences.yaml` and the manual list it. So does a listed one that has disappeared, and a supported key
that is unused. Keep an observation independent of the machine: compare inside the container, and print `yes` or `no`.

Chosen observations miss what nobody thought of. So `debian/` is a second project, whose `list.py` lists every path,
mount, limit and credential of a real Debian image. `listings.json` has Docker's results, as `CONTEXT:KIND:SUBJECT`.
They leave out /proc, /sys, /run and `manor up`. The argument `listings` of `__main__.py` records only these.
"""
