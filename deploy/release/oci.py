"""Writes a root file system as an OCI image archive with one layer. Equal inputs give equal bytes."""

import gzip
import hashlib
import io
import json
import os
import tarfile
import time
from pathlib import Path
from typing import Any

from commands import DEPLOY

Json = dict[str, Any]
MEDIA = "application/vnd.oci.image"
# Like etcd's image: root, and no entry point.
KUBEADM: Json = {
    "User": "0",
    "Env": ["PATH=/usr/local/bin", "DETCD_EXPORT_ON_STOP=true", "DETCD_KEEP_CLUSTER_VERSION=true"],
    "Cmd": ["/usr/local/bin/etcd"],
    "WorkingDir": "/var/lib/etcd",
    "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}},
}


def containerfile_settings() -> Json:
    stage = (DEPLOY / "Containerfile").read_text().rpartition("FROM scratch\n")[2]
    lines = dict(line.split(" ", 1) for line in stage.splitlines() if line[:1].isupper())
    return {
        "User": lines["USER"],
        "Env": lines["ENV"].split(),
        "Entrypoint": json.loads(lines["ENTRYPOINT"]),
        "Cmd": json.loads(lines["CMD"]),
        "WorkingDir": lines["WORKDIR"],
        "Volumes": {lines["VOLUME"]: {}},
        "ExposedPorts": {f"{port}/tcp": {} for port in lines["EXPOSE"].split()},
    }


def digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def blob_path(descriptor: Json) -> str:
    return f"blobs/{descriptor['digest'].replace(':', '/')}"


def pack_layer(root: Path, settings: Json, mtime: int) -> bytes:
    """Adds the working directory, which belongs to the image's user. All else belongs to root."""
    working = Path(settings["WorkingDir"].lstrip("/"))

    def normalize(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid = entry.gid = int(settings["User"].partition(":")[0]) if entry.name == str(working) else 0
        entry.uname, entry.gname, entry.mtime = "", "", mtime
        return entry

    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as layer:
        for path in sorted(root.iterdir()):
            layer.add(path, path.name, filter=normalize)
        for path in [*reversed(working.parents), working]:
            if not (root / path).exists():
                entry = tarfile.TarInfo(str(path))
                entry.type, entry.mode = tarfile.DIRTYPE, 0o755
                layer.addfile(normalize(entry))
    return buffer.getvalue()


def write_image(file: Path, name: str, root: Path, architecture: str, settings: Json) -> None:
    mtime = int(os.environ.get("SOURCE_DATE_EPOCH", "0"))
    files: dict[str, bytes] = {}

    def blob(kind: str, content: bytes | Json) -> Json:
        data = content if isinstance(content, bytes) else json.dumps(content).encode()
        descriptor = {"mediaType": f"{MEDIA}.{kind}", "digest": digest(data), "size": len(data)}
        files[blob_path(descriptor)] = data
        return descriptor

    packed = pack_layer(root, settings, mtime)
    layer = blob("layer.v1.tar+gzip", gzip.compress(packed, compresslevel=6, mtime=0))
    platform = {"architecture": architecture, "os": "linux"}
    created = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(mtime))
    rootfs = {"type": "layers", "diff_ids": [digest(packed)]}
    config = blob("config.v1+json", {**platform, "created": created, "config": settings, "rootfs": rootfs})
    header = {"schemaVersion": 2, "mediaType": f"{MEDIA}.manifest.v1+json"}
    manifest = blob("manifest.v1+json", {**header, "config": config, "layers": [layer]})
    names = {"io.containerd.image.name": name, "org.opencontainers.image.ref.name": name}
    documents = {
        "oci-layout": {"imageLayoutVersion": "1.0.0"},
        "index.json": {"schemaVersion": 2, "manifests": [{**manifest, "platform": platform, "annotations": names}]},
        # For `docker load`.
        "manifest.json": [{"Config": blob_path(config), "RepoTags": [name], "Layers": [blob_path(layer)]}],
    }
    files |= {path: json.dumps(document).encode() for path, document in documents.items()}
    with tarfile.open(file, "w") as archive:
        for path, data in files.items():
            entry = tarfile.TarInfo(path)
            entry.size, entry.mtime = len(data), mtime
            archive.addfile(entry, io.BytesIO(data))
