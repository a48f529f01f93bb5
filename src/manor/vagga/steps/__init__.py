"""The build steps of `setup:`. `step.py` defines the interface, and `registry.py` lists them.

When a step's meaning changes, change its cache inputs only where the old result was wrong, so that other images stay
valid. `Step.layer_format` invalidates a step's layers and keeps finished images. Node steps, local Python packages and
Dockerfiles work on a copy of exactly the files in their cache key (`copy_inputs`). `!Copy` to a new directory links the
unchanged files from its previous layer (`image_store/unchanged_files.py`).
"""
