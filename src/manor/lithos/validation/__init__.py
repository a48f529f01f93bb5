"""What must hold before an instance may start, and what follows for it: pure functions, but for `image.py`.

`resolve.py` applies the rules to one instance, `machine_config.py` to all files of a machine; the checker, the master
and lithos_cmd run that same code. Read `results.py` first: it has what comes out.
"""
