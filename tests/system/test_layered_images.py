"""A layered image from vagga, through delivery, to lithos. The whole image of the same steps says what is right."""

import json
import os
import random
import shutil

import msgspec
import pytest

from manor.host.kernel.rooted_paths import read_inside
from manor.image_delivery.batches import read_batch
from manor.image_delivery.layers import locate
from manor.image_delivery.manifest import build
from manor.image_delivery.receiver import Place, Receiver
from manor.image_delivery.source import find_source, shared_layers
from manor.image_delivery.upload import BegunDelivery, object_opener, wanted_ranges
from manor.verwalter.render.node_report import images_of
from tests.lithos.conftest import guest, machine  # noqa: F401 (fixtures)
from tests.lithos.instance.test_own_ids import config
from tests.lithos.machine import BIN
from tests.vagga.conftest import project  # noqa: F401 (fixtures)
from tests.vagga.oci_images import busybox_layer, write_layout
from tests.waiting import wait_until

pytestmark = pytest.mark.system

PATHS = [f"/t/{'/'.join(name)}" for name in ("a", "b", "c", "aa", "ab", "ba", "bb", "ca", "aaa", "aab", "bab")]
LISTING = "ls -A /; find /t | sort | xargs stat -c '%N %F %a %u:%g'; find /t -type f | sort | xargs cat"
CONFIG = json.dumps({"kind": "Command", "writable-root": True, "executable": "/bin/sh", "arguments": ["-c", LISTING]})


def random_steps(seed):
    """Most steps add enough files to end a shared layer."""
    chance = random.Random(seed)
    changes = (
        "rm -rf {0}", "mkdir -p {0}", "rm -rf {0}; mkdir -p {0}", "mkdir -p {0}; rm -rf {0}; echo {2} > {0}",
        "mkdir -p {0}; echo {2} > {0}/{2}", "rm -rf {0}; ln -s {1} {0}", "chown -h {2}:7 {0}", "chmod 750 {0}",
        "ln -s ../..{1} {0}",
    )  # fmt: skip
    for step in range(9):
        script = [chance.choice(changes).format(*chance.sample(PATHS, 2), chance.randrange(999)) for _ in range(9)]
        filler = [f"mkdir -p /f/{step}; cd /f/{step}; touch $(seq 800)"] * (step % 3 > 0)
        yield f"!Sh {json.dumps('; '.join(['set +e', *script, *filler, 'true']))}"


def configure(folder, steps, setting=""):
    base = ", ".join(
        ["!Image { reference: 'oci:image', lithos-config: false }", "!Sh busybox --install -s /bin", *steps]
    )
    own = f"!Text {json.dumps({'/config/job.yaml': CONFIG + setting})}"
    folder.config(f"""
        containers:
          base: {{ layered: true, auto-clean: true, setup: [{base}] }}
          web: {{ layered: true, auto-clean: true, setup: [!Container base, {own}] }}
          worker: {{ layered: true, auto-clean: true, setup: [!Container base, {own}, !Text {{ /worker: "" }}] }}
          whole: {{ setup: [!Container base, {own}] }}
    """)


@pytest.fixture
def folder(project):  # noqa: F811
    write_layout(project.root / "image", [busybox_layer()])
    return project


@pytest.fixture
def node(machine):  # noqa: F811
    machine.default_sandbox()
    return machine


def deliver(node, folder, container):
    receiver = Receiver(lambda _: Place(node.images / "shop"), node.root / "delivery")
    for name, root in (shared_layers(folder.image(container)) | {container: folder.image(container)}).items():
        source = find_source(root)
        manifest, _ = build(root, uid_map=source.uid_map, gid_map=source.gid_map)
        if ranges := wanted_ranges(
            manifest, msgspec.convert(receiver.begin("shop", name, manifest.text), BegunDelivery)
        ):
            receiver.write("shop", name, manifest.id, read_batch(ranges, object_opener(root, manifest, None)))
        receiver.commit("shop", name, manifest.id)
    return node.images / "shop" / container


def run(node, image, name="job"):
    node.processes({"job": {"kind": "Command", "image": image, "config": f"/config/{name}.yaml"}})
    return node.run("lithos_cmd", "--master", node.config, "--tee", "shop", "job")


def content(image, path):
    try:
        return read_inside(*locate(image, path), 100)
    except OSError as error:
        return error.errno


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.slow
def test_a_container_sees_the_same_as_in_the_whole_image(folder, node, seed):
    configure(folder, list(random_steps(seed)))
    folder.out("_build", "--layered", "web", "whole")
    assert len(shared_layers(folder.image("web"))) >= 6
    layered, whole = deliver(node, folder, "web"), deliver(node, folder, "whole")
    expected, found = run(node, "whole"), run(node, "web")
    assert (expected.returncode, found.returncode) == (0, 0), found.stderr
    assert found.stdout == expected.stdout.replace(".manor-attributes\n", "")
    paths = [*PATHS, *(f"/{path.relative_to(whole)}" for path in (whole / "t").rglob("*"))]
    assert {path: content(layered, path) for path in paths} == {path: content(whole, path) for path in paths}


@pytest.mark.slow
def test_files_have_only_the_hard_links_that_the_build_made(folder, node):
    deep = "/".join(["d" * 100] * 3)
    files = f"""mkdir -p /t/{deep} /etc; cd /t; for name in users admins own /etc/jobs; do echo same > $name; done
    touch empty void; ln own 'own too'; ln own {deep}/own; echo same > owned; chown 5 owned; ln owned owned2"""
    configure(folder, [f"!Sh {json.dumps(files)}", "!Sh mkdir /f; cd /f; touch $(seq 800)", "!Sh echo same > /t/later"])
    folder.out("_build", "--layered", "web", "whole")
    assert folder.out("_run", "whole", "stat", "-c%h", "/etc/jobs").strip() == "1"  # as under `manor up`
    image = deliver(node, folder, "web")
    stored = [layer / path[1:] for layer, path in (locate(image, f"/t/{name}") for name in ("users", "later"))]
    assert os.path.samefile(*stored)
    script = f"""cd /t; stat -c %h users admins later empty void /mounted own 'own too' owned2; stat -c %u owned2
    find . -type f -exec stat -c %i {{}} + | sort -u | wc -l; stat -c %y users | cut -c 21-29; cat {deep}/own
    cp -a . /data; cd /data; echo new > users; echo linked > own; cat admins later 'own too'
    ls -A / | grep -c manor; :"""
    nanoseconds = f"{stored[0].stat().st_mtime_ns % 10**9:09}"
    for is_writable in ("true", "false"):
        volumes = f"{{/data: !Volume {{name: data-{is_writable}}}, /mounted: !ImagePath /t/admins}}"
        (image / "config/links.yaml").write_text(config(script, f"writable-root: {is_writable}\nvolumes: {volumes}"))
        done = run(node, "web", "links")
        assert done.stdout.split() == [*"111111332", "5", "7", nanoseconds, "same", "same", "same", "linked", "0"], done


def test_set_id_bits_reach_the_container_but_not_the_nodes_disk(folder, node):
    files = "mkdir /t; cd /t; for one in a b c d; do echo same > $one; done; chown 5:6 b; chmod 6755 a b c; ln b 'b 2'"
    configure(folder, [f"!Sh {json.dumps(files)}", "!Sh mkdir /f; cd /f; touch $(seq 800)", "!Sh chmod 755 /t/c"])
    folder.out("_build", "--layered", "web")
    image = deliver(node, folder, "web")
    (image / "config/modes.yaml").write_text(config("stat -c %a:%u /t/*; ls -A / | grep manor; :"))
    assert run(node, "web", "modes").stdout.split() == ["6755:0", "6755:5", "6755:5", "755:0", "644:0"]
    assert [file for file in node.images.rglob("*") if file.lstat().st_mode & 0o6000] == []


def test_named_pipes_reach_the_container_and_its_volumes(folder, node):
    files = "mkdir /t; cd /t; touch empty; mkfifo -m 620 'a pipe'; chown 5:6 'a pipe'; cp -a /t /v"
    configure(folder, [f"!Sh {json.dumps(files)}"])
    folder.out("_build", "--layered", "web")
    image = deliver(node, folder, "web")
    script = "stat -c %A:%u:%g /t/* /v/*; echo text > '/t/a pipe' & cat '/t/a pipe'; ls -A / | grep manor; :"
    (image / "config/pipes.yaml").write_text(config(script, "volumes: {/v: !Volume {name: v}}"))
    done = run(node, "web", "pipes")
    assert done.stdout.split() == [*["prw--w----:5:6", "-rw-r--r--:0:0"] * 2, "text"], done


@pytest.mark.slow
def test_a_change_makes_only_its_own_layer_and_old_ones_are_collected(folder):
    def layers(code, setting=""):
        configure(folder, ["!Sh mkdir /f; cd /f; touch $(seq 800)", f"!Text {{ /code: {code} }}"], setting)
        folder.out("_build", "--layered", "web", "worker")
        found = shared_layers(folder.image("web"))
        assert found == shared_layers(folder.image("worker"))
        assert sorted(found) == [name for name in folder.roots if name.startswith("shared.layer.")]
        assert not {"f", "code", "bin"} & set(os.listdir(folder.image("web")))
        return list(found.values())

    large, code = layers("one")
    assert layers("one", setting="\n") == [large, code]
    kept, changed = layers("two")
    assert (kept, (changed / "code").read_text(), (changed / "f").exists()) == (large, "two", False)
    folder.out("_clean", "--old", "--unused")
    assert kept.exists() and changed.exists()
    shutil.rmtree(changed.parent)
    assert layers("two") == [kept, changed]
    assert b"it can only be deployed" in folder.run("--no-version-check", "_run", "web", "true").stderr


@pytest.mark.slow
def test_an_image_is_whole_unless_layers_are_asked_for(folder, node):
    """Scripts build the files of `manor deploy --show` with vagga, and give the directory to lithos."""
    configure(folder, ["!Sh mkdir /t; echo text > /t/x"])
    for options in (["--layered"], [], ["--layered"], []):
        folder.out("_build", *options, "web")
        assert bool(shared_layers(folder.image("web"))) == bool(options)
    shutil.copytree(folder.image("web"), node.images / "shop/web", symlinks=True)
    assert run(node, "web").returncode == 0
    assert folder.out("_run", "worker", "cat", "/t/x").strip() == "text"


def test_a_symlink_at_config_gives_a_whole_image(folder):
    configure(folder, ["!Sh mkdir /settings; ln -s /settings /config"])
    folder.out("_build", "--layered", "web")
    assert read_inside(folder.image("web"), "/config/job.yaml", 1000).decode() == CONFIG


@pytest.mark.slow
def test_a_node_prepares_keeps_and_requires_the_layers(folder, node):
    configure(folder, ["!Sh mkdir /t; touch /t/x; chown 5 /t/x"])
    folder.out("_build", "--layered", "web")
    directory, lowest = deliver(node, folder, "web").parent, next(iter(shared_layers(folder.image("web"))))
    services = node.root / "services.json"
    services.write_text(json.dumps({"version": 1, "upcoming_images": {"shop": ["web", "absent", "../shop/web"]}}))
    node.write_master(**{"services-file": str(services)})
    node.processes({"job": {"kind": "Command", "image": "web", "config": "/config/job.yaml"}})
    node.start(program=("unshare", "--net", BIN / "lithos_tree"))
    wait_until(lambda: (status := node.status()) and status.prepared_images == ["shop/web"])
    assert len(list(node.run_dir.glob("layers/*/tmpfs/upper/t/x"))) == 1

    (directory / "unused").mkdir()
    assert node.run("lithos_clean", "-C", node.config, "--unused").stdout == f'"{directory}/unused"\n'
    assert "web" in images_of(Place(directory))
    (directory / lowest).rename(node.root / "elsewhere")
    assert "web" not in images_of(Place(directory))
    assert f"{lowest} does not exist" in run(node, "web").stderr
    (directory / lowest).symlink_to(node.root / "elsewhere")
    os.lchown(directory / lowest, 1000, 1000)
    assert "is a symlink that root does not own" in run(node, "web").stderr
