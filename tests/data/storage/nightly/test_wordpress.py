"""WordPress, with one line added to each volume, keeps its posts and uploads while each node is killed in turn."""

import contextlib
import json
import time
from functools import partial

import pytest

from tests.data.storage.nodes import loop_device, plug_in
from tests.data.storage.testbed import WAIT_S, open_testbed
from tests.deploy.compose.applications.images import write_mariadb, write_wordpress
from tests.deploy.compose.applications.test_applications import browse, checkout, edit, form, install_wordpress
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(2400)]

SITE = "http://localhost:8080"


def replicated_blog(directory):
    project = checkout("blog", directory)
    file = project / "compose.yaml"
    for name, write in (("wordpress", write_wordpress), ("mariadb", write_mariadb)):
        write(project / "images" / name)
        edit(file, f"{name}:${{TAG}}", f"oci:images/{name}")
    edit(file, "    ports:\n", "    volumes: [html:/var/www/html]\n    ports:\n")
    # On Ceph and a busy machine, MariaDB can take minutes to create its first tables.
    edit(file, "      retries: 30\n", "      retries: 30\n      start_period: 10m\n")
    line = "{ x-manor: { replicated: true } }"
    edit(file, "\nvolumes:\n  db:\n", f"\nvolumes:\n  db: {line}\n  html: {line}\n")
    return project


def test_it_keeps_every_post_and_upload(tmp_path):
    with contextlib.ExitStack() as disks, open_testbed(tmp_path) as bed:
        for node in bed.cluster.names:
            plug_in(bed.cluster, node, disks.enter_context(loop_device(tmp_path / "disk", 20 << 30)), "/dev/sdb")
        bed.manor("storage", "enable", "--device=/dev/sdb", "--yes")
        print(bed.user.manor(replicated_blog(tmp_path), "deploy"))

        def browser(node):
            return partial(browse, bed.cluster.address(node), tmp_path / "cookies")

        wait_until(
            lambda: "Installation" in browser("node1")(SITE), "the installer", within_s=WAIT_S, tolerate=NODE_ERRORS
        )
        nonce = install_wordpress(browser("node1"), SITE)
        expected = {}

        def publish(request):
            def create(kind, *options):
                return json.loads(request(f"{SITE}/?rest_route=/wp/v2/{kind}", "-H", f"X-WP-Nonce: {nonce}", *options))

            text = f"This is entry {len(expected)}."
            (tmp_path / "note.txt").write_text(text)
            expected[create("posts", *form(title="Note", content=text, status="publish"))["link"]] = text
            expected[create("media", "-F", f"file=@{tmp_path}/note.txt")["source_url"]] = text

        for node in bed.cluster.names:
            bed.wait_until_healthy()
            held = [volume.name for volume in bed.storage().volumes if volume.node == node]
            request = browser(bed.others(node)[0])
            wait_until(
                partial(request, SITE, "-m5"),
                "the site on a node that has just booted",
                within_s=WAIT_S,
                tolerate=NODE_ERRORS,
            )
            publish(request)
            killed_at = time.monotonic()
            with bed.powered_off(node):
                wait_until(partial(request, SITE, "-m5"), "the site", within_s=WAIT_S, tolerate=NODE_ERRORS)
                publish(request)
                print(f"{node} had {held}; a new post after {time.monotonic() - killed_at:.0f} s")
                assert [url for url, text in expected.items() if text not in request(url)] == []
