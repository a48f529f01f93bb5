"""Compare builds with recordings from a real Docker engine.

`Dockerfile` combines the common instructions and flags, and `docker.json` has BuildKit's files, owners, modes and
settings. `cases.txt` has a small Dockerfile for each of the other forms. `cases.py` has an edit for each input, and the
accepted differences. `cases.json` has Docker's result for each Dockerfile and edit.

Flags that the recorded engine lacks, such as `COPY --parents`, are tested against the Dockerfile reference instead.
Some that vagga refuses for buildah are not recorded, such as `RUN --device` and `ADD --unpack`.
"""
