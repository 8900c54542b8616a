"""Writes unique keys through a service's endpoints, and remembers which writes were acknowledged."""

import base64
import contextlib
import http.client
import json
import random
import socket
import ssl
import threading
import uuid

from control_plane import NAMESPACE, Object
from kubelet import Kubelet

WRITERS = 3


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Load:
    def __init__(self, kubelet: Kubelet, tls: ssl.SSLContext | None = None, password: str = "") -> None:
        self.kubelet, self.tls, self.password = kubelet, tls, password
        # Maps each key, which is also its value, to its revision.
        self.acknowledged: dict[str, str] = {}
        self.stopping = threading.Event()
        self.writers = [kubelet.threads.submit(self.write) for _ in range(WRITERS)]
        kubelet.api.test.addCleanup(self.stop)

    def stop(self) -> None:
        self.stopping.set()
        for writer in self.writers:
            writer.result()

    def post(self, address: str, path: str, body: Object, token: str = "", seconds: float = 3) -> Object:
        with contextlib.closing(http.client.HTTPConnection(address)) as connection:
            connection.sock = socket.create_connection((address, 2379), seconds)
            if self.tls:
                connection.sock = self.tls.wrap_socket(connection.sock, server_hostname=f"detcd.{NAMESPACE}.svc")
            connection.request("POST", f"/v3/{path}", json.dumps(body), {"Authorization": token} if token else {})
            response = connection.getresponse()
            if response.status != 200:
                raise http.client.HTTPException(response.read().decode())
            result: Object = json.load(response)
            return result

    def log_in(self, address: str) -> str:
        login = {"name": "root", "password": self.password}
        return self.password and self.post(address, "auth/authenticate", login, seconds=30)["token"]

    def write(self) -> None:
        tokens: dict[str, str] = {}
        while not self.stopping.wait(0.05):
            if addresses := self.kubelet.endpoints.get("detcd"):
                address, key = random.choice(addresses), encode(f"load/{uuid.uuid4()}")
                try:
                    token = tokens[address] = tokens.get(address) or self.log_in(address)
                    response = self.post(address, "kv/put", {"key": key, "value": key}, token)
                    self.acknowledged[key] = response["header"]["revision"]
                except (OSError, http.client.HTTPException):
                    tokens.pop(address, None)

    def verify(self, address: str) -> bool:
        """Assert that a member has every acknowledged write. Returns False if it does not respond."""
        expected = self.acknowledged.copy()
        request = {"key": encode("load/"), "range_end": encode("load0")}
        try:
            rows = self.post(address, "kv/range", request, self.log_in(address), seconds=30).get("kvs", [])
        except (OSError, http.client.HTTPException):
            return False
        lost = expected.items() - {(row["value"], row["mod_revision"]) for row in rows}
        assert not lost, f"{address} lacks {len(lost)} of {len(expected)} acknowledged writes"
        return True
