"""Images and releases on their way to nodes; it is told where they go, and knows neither verwalter nor lithos.

Read `manifest.py` first: what an image is, to delivery. Then the two sides: `receiver.py` verifies and reveals,
`push.py` sends. `rsync_daemon.py` is how nodes feed each other, `releases.py` what is said of a version in the end.
"""
