"""An application's git checkout on the operators' computers."""

import os
import shutil
import subprocess

import msgspec

from manor.host.kernel.files import remove_tree
from tests.sequences.engines import ENGINES, PROJECT
from tests.sequences.model import IMAGE_VOLUME, MIGRATION

SECRET = "not-a-real-secret"


class Checkout:
    """It is created at its first use, with the untracked files of a local run."""

    def __init__(self, parent, application):
        self._application = application
        self._engine = ENGINES[application.engine]
        self._directory = parent / application.repository
        self._image = parent / f"{application.engine.value}-image"
        if not self._image.exists():
            self._engine.write_image(self._image)
        if not self._directory.exists():
            self._create()

    def write_compose(self, name, release):
        """Make the checkout describe a release, and return the path of its Compose file."""
        services = {release.service: self._database(release), "web": self._web(release)}
        if release.migration:
            services[MIGRATION] = self._migration(release)
            services["web"]["depends_on"] = {MIGRATION: {"condition": "service_completed_successfully"}}
        document = {"name": name, "services": services}
        if self._application.mounts_directory:
            self._rename_directory(release.source)
        elif release.source != IMAGE_VOLUME:
            backup = {"schedule": "*/2 * * * *", "service": release.service, "command": self._engine.backup_command}
            document["volumes"] = {release.source: {"x-manor": {"backup": backup}} if backup["command"] else {}}
        if not (self._directory / "image").exists():
            shutil.copytree(self._image, self._directory / "image", copy_function=os.link)
        banner = "BANNER=welcome\n" if release.has_banner else ""
        (self._directory / ".env").write_text(f"SECRET={SECRET}\nDATA={self._engine.mount_point}\n{banner}")
        path = self._directory / "compose.yaml"
        path.write_bytes(msgspec.yaml.encode(document))
        return path

    def delete_env_file(self):
        (self._directory / ".env").unlink()

    def replace_with_clone(self):
        """Lose the untracked files and the build cache."""
        clone = self._directory.with_suffix(".clone")
        self._git("clone", "--quiet", ".", clone)
        remove_tree(self._directory)
        clone.rename(self._directory)
        self._git("remote", "remove", "origin")

    def run_locally(self, source):
        """Leave data in the mounted directory, which git neither tracks nor ignores."""
        self._rename_directory(source)
        (self._directory / source).mkdir(exist_ok=True)
        self._engine.run_locally(self._directory / source)

    def _create(self):
        source = self._application.sources[0]
        (self._directory / "web").mkdir(parents=True)
        for path in (PROJECT / "Dockerfile", "/bin/busybox"):
            shutil.copy(path, self._directory / "web")
        self._git("init", "--quiet")
        self._git("add", "web")
        if self._application.mounts_directory:
            self.run_locally(source)
        for name in self._engine.tracked_files:
            (self._directory / source / name).write_text(f"present:{name}\n")
            self._git("add", f"{source}/{name}")
        self._git("commit", "--quiet", f"--message=Start {self._application.repository}")

    def _rename_directory(self, source):
        for old in set(self._application.sources) - {source}:
            if not (self._directory / old).exists():
                continue
            if self._engine.tracked_files:
                self._git("mv", old, source)
                self._git("commit", "--quiet", f"--message=Rename {old}")
            else:
                (self._directory / old).rename(self._directory / source)

    def _database(self, release):
        service = self._engine.service()
        service["image"] = "oci:image"
        service["ports"] = [f"0.0.0.0:{self._application.db_port}:{self._engine.port}"]
        service["environment"]["REVISION"] = str(release.revision)
        if release.source != IMAGE_VOLUME:
            service["volumes"] = [f"{release.source}:{self._engine.mount_point}"]
        if release.starts_first:
            service["deploy"] = {"update_config": {"order": "start-first"}}
        return service

    def _migration(self, release):
        command = self._engine.client_command(release.service, release.migration)
        return {"image": "oci:image", "entrypoint": command, "restart": "no", "depends_on": [release.service]}

    def _web(self, release):
        return {
            "build": "web",
            "command": ["sh", "-c", "echo $$VERSION $$SECRET > index.html; exec httpd -f -p 8080"],
            "ports": [f"{self._application.web_port}:8080"],
            "init": True,
            "environment": {"VERSION": str(release.version), "SECRET": "${SECRET:-none}", "BANNER": "${BANNER:-}"},
        }

    def _git(self, *words):
        identity = ("-c", "user.name=Ann", "-c", "user.email=ann@example.com")
        subprocess.run(["git", "-C", self._directory, *identity, *words], check=True)
