"""A private git repository behind a stand-in for ssh, which accepts only callers that have the user's agent."""

import subprocess

SSH = """\
#!/bin/sh
[ "$SSH_AUTH_SOCK" = /agent ] || { echo 'Permission denied (publickey).' >&2; exit 255; }
for command; do :; done
echo "$@" >> "$0.log"
exec git-shell -c "$command"
"""


def private_repository(directory, files):
    """Commit the files to DIRECTORY/private.git. Returns its URL and the environment of a user who may read it."""
    (repository := directory / "private.git").mkdir()
    for name, text in files.items():
        (repository / name).write_text(text)
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "first"]):
        subprocess.run(["git", "-c", "user.name=t", "-c", "user.email=t@t", *words], cwd=repository, check=True)
    (directory / "ssh").write_text(SSH)
    (directory / "ssh").chmod(0o755)
    return f"ssh://git@git.invalid:2222{repository}", {"GIT_SSH_COMMAND": f"{directory}/ssh", "SSH_AUTH_SOCK": "/agent"}
