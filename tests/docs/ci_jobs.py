"""Run the workflows of `manor ci create` on a runner that has manor already."""

import re

import yaml

from manor.deploy.provision.ci_workflows import Job, github_workflow, gitlab_workflow
from tests.docs.pages import DOCS

GUIDE = (DOCS / "teams/ci.md").read_text()
PREPARATION = GUIDE.partition("## What the job does")[0]
REVOCATION = GUIDE.partition("## End the job's access")[2]


def printed_secrets(output):
    return dict(re.findall(r"(?m)^(MANOR_\w+)=(.*)$", output))


def deploy_steps(secrets, job=None):
    """Return the script and the variables of GitHub's step, and of GitLab's."""
    job = job or Job()
    step = yaml.safe_load(github_workflow(job))["jobs"]["deploy"]["steps"][-1]
    names = {name: re.fullmatch(r"\$\{\{ secrets\.(\w+) }}", text)[1] for name, text in step["env"].items()}
    (gitlab,) = yaml.safe_load(gitlab_workflow(job, is_included=False)).values()
    passed = {name: secrets.get(secret, "") for name, secret in names.items()}
    return [(step["run"], passed), ("\n".join(gitlab["script"]), secrets)]
