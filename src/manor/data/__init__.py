"""What is done with the data in volumes. The rules are in `model/volumes/`, and the directories in `host/volumes/`.

backup/             takes backups on a node, and chooses those of a restore
volume_operations/  the commands' part of a restore, load, move, save or removal
rehearsal/          tries a release on a copy of a project's data
transfer/           a node's part of a restore, load or move
storage/            attaches replicated volumes
"""
