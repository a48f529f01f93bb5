"""What manor knows about each database engine. Other packages ask for a capability, never for an engine.

Start with `capabilities.py`. `engines.py` is the table of engines. Each that manor does more than recognise has a file
here, beside the scripts that run in its container. `survey.py` finds the databases in a directory, and `sources.py`
tells whether a server will find its data.
"""
