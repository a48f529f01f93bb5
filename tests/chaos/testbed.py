"""The system under test: the demo's three nodes with the guest book, a scheduled job and the Compose counter."""

import contextlib
import os
import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from unittest.mock import patch

from manor.cli.demo import example_site
from manor.cli.demo.base_image import base_tree
from manor.cli.demo.cluster import Cluster, clean
from manor.cli.demo.compose_example import deploy_counter
from manor.cli.demo.example_site import NAME, GuestBook
from manor.cli.demo.main import CACHE, exclusive_lock
from manor.deploy.packaging.deb import build_package
from manor.deploy.packaging.sources import package_version
from manor.host.kernel.files import remove_tree
from tests.chaos.network import Network
from tests.chaos.nodes import LEDGER, Node
from tests.chaos.timeline import Timeline
from tests.wrong_clock import set_clock

ADDITIONS = Path(__file__).with_name("site")
INSTANCES = {"database/postgres": 1, "site/web": 3, "balancer/nginx": 3, "counter/web": 2, "counter/store": 1}


@contextlib.contextmanager
def open_testbed(name="chaos", *, keep=False):
    """Yield a deployed cluster. Builds are cached by `name`. With `keep` it stays up, until the next run."""
    cache = CACHE / name
    directory = cache / "cluster"
    with exclusive_lock(cache), patch.dict(os.environ, XDG_CONFIG_HOME=str(cache / "config"), MANOR_BUILDER="buildah"):
        clean(directory)
        remove_tree(directory)
        example_site.forget()
        cluster = Cluster.create(directory, label=name, count=3, kept={LEDGER: directory / "ledgers"})
        try:
            bed = Testbed(cluster, cache)
            bed.deploy()
            yield bed
        finally:
            if not keep:
                clean(directory)


class Testbed:
    def __init__(self, cluster, cache):
        self.cluster, self.cache = cluster, cache
        self.nodes = {name: Node(cluster, name) for name in cluster.names}
        self.network = Network(self.nodes)
        self.wrong_clock = threading.Lock()  # held by the one fault that sets a clock
        self.timeline = Timeline(cache / "timeline.log")
        self.ledger = cluster.directory / "ledger"
        self.book = GuestBook(cluster, cache / "first", partial(self.timeline.add, "setup"))
        self.checkouts = [self.book.project, cache / "second"]  # of two developers
        self.counter = self.book.project.with_name("counter")
        self.package = None  # the one that was last installed

    def deploy(self):
        self._make_ledger()
        base = base_tree(CACHE, lambda line: None)
        self._copy_project(self.book)
        with ThreadPoolExecutor() as pool:
            package = pool.submit(self.build_package, 0)
            list(pool.map(lambda node: (node.format_disk(base), node.power_on()), self.nodes.values()))
        self.package = package.result()
        self.book.restore_keys()
        self.book.manor(*self.setup_arguments(), *self.nodes)
        self.book.write_secrets()
        self.book.deploy()
        self._extend_counter()
        deploy_counter(self.book)
        first, second = self.checkouts
        own_cache = ["--exclude=/.vagga"] if second.exists() else []
        subprocess.run(["rsync", "-aHX", *own_cache, f"{first}/", second], check=True)
        for node in self.nodes.values():
            node.run("sync", "--file-system", "/")

    def build_package(self, number):
        """Packages with different numbers have the same code, so one can replace the other again and again."""
        return build_package(None, f"{package_version()}.{number}", self.cache / f"package{number}")

    def setup_arguments(self, etc=None):
        etc = etc or self.book.project / "nodes"
        return ["setup", "--cluster", NAME, f"--etc={etc}", f"--package={self.package}", "--allow-downgrade"]

    def _extend_counter(self):
        shutil.copytree(ADDITIONS.with_name("counter"), self.counter, dirs_exist_ok=True)
        shutil.copy(shutil.which("busybox"), self.counter)
        (self.counter / ".env").write_text("COMPOSE_FILE=compose.yaml:layered.yaml\n")
        (self.counter / "code").write_text("first")

    def _make_ledger(self):
        self.ledger.mkdir()
        for name in ("starts", "tick.lock", "migrate.lock"):
            (self.ledger / name).touch()
            (self.ledger / name).chmod(0o666)
        for node in self.nodes.values():
            set_clock(self.ledger, node.name, 0)
            link = Path(node.spec.kept[LEDGER])
            link.parent.mkdir(exist_ok=True)
            link.symlink_to(self.ledger)

    @staticmethod
    def _copy_project(book):
        book.copy_project()
        shutil.copytree(ADDITIONS, book.project, dirs_exist_ok=True)
        (book.project / "deploy/code").write_text("first")
        with open(book.project / "nodes/lithos/sandboxes/site.yaml", "a") as sandbox:
            sandbox.write(f"writable-paths: {{ /ledger: {LEDGER} }}\n")
        recipe, step = book.project / "vagga.yaml", "    - !EnsureDir /state\n"
        recipe.write_text(recipe.read_text().replace(step, step + step.replace("/state", "/ledger")))
