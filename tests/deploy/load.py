"""Writes unique keys through a Service, and remembers which writes were acknowledged."""

import base64
import contextlib
import http.client
import json
import socket
import ssl
import threading
import time
import uuid
from typing import Any

ERRORS = (OSError, http.client.HTTPException)


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Load:
    def __init__(self) -> None:
        self.tls: ssl.SSLContext | None = None
        self.token = ""
        # Maps each key to its revision.
        self.acknowledged: dict[str, str] = {}
        self.times: list[float] = []
        self.writers: list[threading.Thread] = []

    def start(self, address: str) -> None:
        self.stop()
        self.writers = [threading.Thread(target=self.write, args=(address,)) for _ in range(2)]
        for writer in self.writers:
            writer.start()

    def stop(self) -> None:
        writers, self.writers = self.writers, []
        for writer in writers:
            writer.join()

    def post(self, address: str, path: str, body: object, seconds: float = 10) -> Any:
        with contextlib.closing(http.client.HTTPConnection(address)) as connection:
            connection.sock = socket.create_connection((address, 2379), seconds)
            if self.tls:
                connection.sock = self.tls.wrap_socket(connection.sock, server_hostname="detcd")
            headers = {"Authorization": self.token} if self.token else {}
            connection.request("POST", f"/v3/{path}", json.dumps(body), headers)
            response = connection.getresponse()
            if response.status != 200:
                raise http.client.HTTPException(response.read().decode())
            return json.load(response)

    def write(self, address: str) -> None:
        while self.writers:
            time.sleep(0.2)
            key = f"load/{uuid.uuid4()}"
            with contextlib.suppress(*ERRORS):
                self.acknowledged[key] = self.post(address, "kv/put", {"key": encode(key)}, 0.5)["header"]["revision"]
                self.times.append(time.monotonic())

    def verify(self, address: str) -> bool:
        """Assert that a member has every acknowledged write. Returns False if it does not respond."""
        expected = {(encode(key), revision) for key, revision in self.acknowledged.copy().items()}
        try:
            response = self.post(address, "kv/range", {"key": encode("load/"), "range_end": encode("load0")})
        except ERRORS:
            return False
        lost = expected - {(row["key"], row["mod_revision"]) for row in response.get("kvs", [])}
        assert not lost, f"{address} lacks {len(lost)} of {len(expected)} acknowledged writes"
        return True
