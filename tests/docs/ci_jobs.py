"""Run the workflows of the CI guide on a runner that has manor already."""

import re

import yaml

from tests.docs.pages import DOCS, FILE

GUIDE = (DOCS / "teams/ci.md").read_text()
PREPARATION = GUIDE.partition("## GitHub Actions")[0]
REVOCATION = GUIDE.partition("## End the job's access")[2]


def printed_secrets(output):
    return dict(re.findall(r"(?m)^(MANOR_\w+)=(.*)$", output))


def deploy_steps(secrets):
    """Return the script and the variables of GitHub's step, and of GitLab's."""
    github, gitlab = (yaml.safe_load(text) for _, text in FILE.findall(GUIDE))
    step = github["jobs"]["deploy"]["steps"][-1]
    passed = {name: secrets[re.fullmatch(r"\$\{\{ secrets\.(\w+) }}", text)[1]] for name, text in step["env"].items()}
    return [("set -e\n" + step["run"], passed), ("\n".join(["set -e", *gitlab["deploy"]["script"]]), secrets)]
