"""Write small OCI image layouts for tests."""

import gzip
import hashlib
import io
import json
import shutil
import tarfile
from pathlib import Path

from manor.vagga.image_store.oci_layout import GZIPPED, MANIFEST, PLAIN
from manor.vagga.image_store.platforms import host_architecture


def layer(*entries):
    """A tar of `dir/`, `link -> target`, `link => target` (hard), `file`, or (name, content, mode, owner)."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for entry in entries:
            name, content, mode, owner = (entry, b"", 0o755, 0) if isinstance(entry, str) else entry
            member = tarfile.TarInfo(name)
            member.size, member.mode, member.uid, member.gid = len(content), mode, owner, owner
            if name.endswith("/"):
                member.type = tarfile.DIRTYPE
            for arrow, kind in ((" -> ", tarfile.SYMTYPE), (" => ", tarfile.LNKTYPE)):
                if arrow in name:
                    member.type, (member.name, member.linkname) = kind, name.split(arrow)
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


def busybox_layer():
    return layer(
        ("bin/busybox", Path(shutil.which("busybox")).read_bytes(), 0o755, 0),
        *(f"bin/{name} -> busybox" for name in ("sh", "cat", "id", "true", "mkdir", "chown", "rm", "ls")),
        ("etc/passwd", b"root:x:0:0::/root:/bin/sh\napp:x:999:998::/home/app:/bin/sh\n", 0o644, 0),
        ("etc/group", b"root:x:0:\napp:x:998:\nssl:x:101:other,app\n", 0o644, 0),
    )


def write_layout(place, layers, architecture=None, history=None, is_gzipped=False, **config):
    (place / "blobs/sha256").mkdir(parents=True, exist_ok=True)

    def blob(content, media_type):
        content = content if isinstance(content, bytes) else json.dumps(content).encode()
        digest = hashlib.sha256(content).hexdigest()
        (place / "blobs/sha256" / digest).write_bytes(content)
        return {"mediaType": media_type, "digest": f"sha256:{digest}", "size": len(content)}

    blobs = [blob(gzip.compress(tar, 1, mtime=0), GZIPPED) if is_gzipped else blob(tar, PLAIN) for tar in layers]
    document = {
        "os": "linux",
        "architecture": architecture or host_architecture(),
        "config": config,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(tar).hexdigest()}" for tar in layers]},
        **({"history": history} if history else {}),
    }
    described = blob(document, "application/vnd.oci.image.config.v1+json")
    manifest = blob({"schemaVersion": 2, "mediaType": MANIFEST, "config": described, "layers": blobs}, MANIFEST)
    (place / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [manifest]}))
    (place / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
