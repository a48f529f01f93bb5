"""Apply the schedule on this node: render templates, run their commands and jobs, and report the results.

`deployer.py`, in the daemon, decides which roles to render and when. `renderer.py` is the separate, possibly privileged
program that does it, through `pipeline.py`. `commands.py` lists what a render file can do.
"""
