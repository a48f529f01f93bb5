"""What `manor init` writes: a Dockerfile, a Compose file, and the env files with its secrets.

generate.py       detects the application, and returns the files; start here
application.py    what a detector finds
python.py, node.py, go.py, sites.py    one kind of application each, with its Dockerfile
own_dockerfile.py a Dockerfile that the project already has
variables.py      the variables that the source reads
databases.py      the database servers, and the variables that lead to them
written_files.py  the volumes for uploads and SQLite
settings.py       the value of each other variable
health.py         the health check
ignore_files.py   the lines for .gitignore and .dockerignore
"""
