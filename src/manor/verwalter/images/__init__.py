"""Distribution of images and releases between nodes. `manor.image_delivery` defines and verifies images.

`manor push` uploads to one node (`routes.py`). The others fetch from any node that has the image (`fetch.py`,
`downloads.py`), so the number of sources grows with each transfer. `catch_up.py`
repairs what a node missed while it was down, and `garbage_collection.py` removes unused images.
`assets.py` keeps their public files for the ingress. `service.py` connects them.
"""
