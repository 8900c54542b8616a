"""volumes.py DIR: gives every pending claim a local PersistentVolume in DIR, and deletes it with the claim."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

FIELDS = "metadata.namespace metadata.name metadata.uid spec.accessModes[0] spec.resources.requests.storage"
COLUMNS = ",".join(["C:.type", *(f"C:.object.{field}" for field in FIELDS.split())])
WATCH = f"kubectl get pvc -A --watch --no-headers --output-watch-events -o custom-columns={COLUMNS}"
ANYWHERE = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/os", "operator": "Exists"}]}]}

for line in subprocess.Popen(WATCH.split(), stdout=subprocess.PIPE, text=True).stdout or []:
    event, namespace, name, uid, mode, size = line.split()
    # A test detaches a volume by renaming it within its parent.
    path = Path(sys.argv[1], uid, "volume")
    if event == "DELETED":
        subprocess.run(["kubectl", "delete", "pv", uid, "--wait=false"], check=False)
        shutil.rmtree(path.parent, ignore_errors=True)
    elif not path.parent.exists():
        (path / "lost+found").mkdir(0o700, parents=True)
        spec = {
            "capacity": {"storage": size},
            "accessModes": [mode],
            "storageClassName": "local",
            "local": {"path": str(path)},
            "nodeAffinity": {"required": ANYWHERE},
            "claimRef": {"namespace": namespace, "name": name, "uid": uid},
        }
        volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": uid}, "spec": spec}
        subprocess.run(["kubectl", "create", "-f", "-"], input=json.dumps(volume), text=True, check=False)
