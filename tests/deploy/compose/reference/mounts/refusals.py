"""A user of manor who reads each refusal, and follows the line that it names or else gives up the case."""

import json
import re
import shlex

import yaml

from tests.deploy.compose.reference.mounts.probes import Probes


class User:
    """The engine for a `Run` on manor."""

    def __init__(self, deployer):
        self.cluster, self._deployer = deployer.cluster, deployer
        self._probes = Probes(deployer.cluster)
        self.refusals = {}  # by case and event: the line that has refused it
        self.given_up = set()  # the cases with a refusal that names nothing to paste

    def restart(self, checkout):
        self._deployer.manor(checkout.directory, "restart")

    def deploy(self, checkout, event, undo):
        for case in self.given_up.intersection(checkout.cases):
            checkout.edit(case, undo[case])
        followed = set()
        while checkout.cases and (errors := self._try_deploy(checkout)):
            lines = [line for line in errors.splitlines() if not line.startswith("warning: ")]
            refused = {case: line for line in reversed(lines) for case in _cases_in(line, checkout)}
            assert refused, f"{event}: the refusal names no service and no path:\n{errors}"
            for case, line in refused.items():
                assert case not in self.given_up, f"{event}: still refused without the edit:\n{errors}"
                assert (case, line) not in followed, f"{event}: still refused after its remedy:\n{errors}"
                followed.add((case, line))
                self.refusals.setdefault((case, event), line)
                if not self._follow(line, checkout):
                    self.given_up.add(case)
                    checkout.edit(case, undo[case])
                    if event == "start":
                        checkout.cases.remove(case)

    def _try_deploy(self, checkout):
        """Return the errors of a refusal, which must have changed nothing, or None after a deployment."""
        checkout.commit()
        before = self._state(checkout)
        done = self._deployer.complete(checkout.directory, "deploy", status=None)
        print(f"$ manor deploy  # {checkout.name}\n{done.stdout}{done.stderr}")
        if done.returncode == 0:
            return None
        assert self._state(checkout) == before, f"the deployment has failed after a change:\n{done.stdout}{done.stderr}"
        return done.stderr

    def _state(self, checkout):
        """Return the project's releases, and its processes with their files."""
        listed = self._deployer.manor(self._deployer.directory, "releases", "--json", "-p", checkout.name, status=None)
        found = self._probes.find()
        views = self._probes.look([pid for case in checkout.cases for pid in found[case.name]])
        return [release["version"] for release in json.loads(listed or "[]")], views

    def _follow(self, line, checkout):
        """Run the command or paste the setting that keeps the mount's meaning. Returns whether the line has one."""
        if command := re.search("`manor ((sandbox allow|cp|exec) [^`]+)`", line):
            self._run(checkout, shlex.split(command[1]))
        elif setting := re.search("`(x-manor: { files: [^`]+)`", line):
            checkout.files.update(yaml.safe_load(setting[1])["x-manor"]["files"])
        else:
            return False
        return True

    def _run(self, checkout, words):
        done = self._deployer.complete(checkout.directory, *words, status=None)
        if missing := re.search(r"(/\S+) does not exist; create it on every node", done.stderr):
            self.cluster.run(self.cluster.names[0], "mkdir", missing[1])
            done = self._deployer.complete(checkout.directory, *words, status=None)
        assert done.returncode == 0, done.stdout + done.stderr


def _cases_in(line, checkout):
    """Return the cases that a line's cause names: by their service, their source or their line of the file."""
    cause = line.partition("; ")[0]
    number = re.search(r"compose\.yaml:(\d+)", line)
    written = (checkout.directory / "compose.yaml").read_text().splitlines()[int(number[1]) - 1] if number else ""
    return [case for case in checkout.cases if case.name in cause or written.startswith(f"  {case.name}:")]
