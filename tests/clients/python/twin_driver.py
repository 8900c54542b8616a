"""Drives python-etcd3 for `make twin`. tests/conformance/internal/twin/driver describes the protocol."""

import os
import sys
import threading
import time
from collections.abc import Callable
from urllib.parse import urlsplit

import etcd3

Notify = Callable[[int], None]

VALUES = os.urandom(1 << 20)
OUTPUT_LOCK = threading.Lock()


def connect() -> etcd3.Etcd3Client:
    endpoint = urlsplit(os.environ["ENDPOINTS"].split(",")[0])
    password = os.environ.get("PASSWORD")
    return etcd3.client(
        host=endpoint.hostname,
        port=endpoint.port,
        ca_cert=os.environ.get("CA"),
        cert_cert=os.environ.get("CERT"),
        cert_key=os.environ.get("KEY"),
        user="root" if password else None,
        password=password,
        timeout=int(os.environ["DEADLINE_MS"]) / 1000 or None,
        grpc_options=[("grpc.max_receive_message_length", -1)],
    )


def reply(line: str) -> None:
    with OUTPUT_LOCK:
        print(line, flush=True)


def watch(client: etcd3.Etcd3Client, key: str, notify: Notify) -> None:
    events, _cancel = client.watch(key)
    notify(0)
    for event in events:
        notify(event.version)
    raise RuntimeError("the watch has ended")


def hold_lease(client: etcd3.Etcd3Client, key: str, ttl: int, notify: Notify) -> None:
    """The library renews nothing by itself. Like its users, this tries again after an error."""
    lease = client.lease(ttl)
    client.put(key, "", lease=lease)
    notify(0)
    while True:
        try:
            responses = lease.refresh()
        except Exception:
            time.sleep(0.5)
            continue
        if any(response.TTL <= 0 for response in responses):
            raise RuntimeError("the lease has expired")
        time.sleep(ttl / 3)


def execute(client: etcd3.Etcd3Client, operation: str, key: str, number: int, notify: Notify) -> None:
    if operation == "get":
        _value, metadata = client.get(key)
        notify(metadata.version if metadata else 0)
    elif operation == "put":
        client.put(key, VALUES[:number])
        notify(0)
    elif operation == "list":
        notify(len(client.get_prefix_response(key).kvs))
    elif operation == "watch":
        watch(client, key, notify)
    elif operation == "lease":
        hold_lease(client, key, number, notify)
    else:
        raise ValueError(f"this driver has no operation {operation}")


def serve(client: etcd3.Etcd3Client, command: str) -> None:
    command_id, operation, key, number = command.split()
    try:
        execute(client, operation, key, int(number), lambda result: reply(f"{command_id} ok {result}"))
    except Exception as error:
        # The library replaces gRPC's errors with exceptions that have no text.
        text = f"{type(error).__name__} {error.__context__ or error}"
        reply(f"{command_id} error {' '.join(text.split())}")


def main() -> None:
    client = connect()
    client.get("connected")
    reply("0 ok 0")
    for command in sys.stdin:
        threading.Thread(target=serve, args=(client, command), daemon=True).start()


main()
