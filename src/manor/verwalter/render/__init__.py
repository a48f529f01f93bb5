"""What a node makes of a schedule: texts from templates, a few allowed commands, jobs; and what it reports of that.

It never decides what runs; it does what the render files of the node's administrators say. `deployer.py` is the
daemon's side: which roles, when. `renderer.py` is the program that does it, perhaps as root: read it first, then
`pipeline.py`. What a render file may ask for is the table in `commands.py`.
"""
