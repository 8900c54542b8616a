"""Runs the checks in README.md with python-etcd3."""

import os

import etcd3
import grpc


def connect() -> etcd3.Etcd3Client:
    """Authenticate with the password if there is one, and otherwise by certificate CN."""
    password = os.environ["PASSWORD"] or None
    return etcd3.client(
        host=os.environ["HOST"],
        port=int(os.environ["PORT"]),
        ca_cert=os.environ["CA"],
        cert_cert=os.environ["CERT"],
        cert_key=os.environ["KEY"],
        user=os.environ["NAME"] if password else None,
        password=password,
        timeout=10,
    )


def expect(what: str, actual: object, expected: object) -> None:
    if actual != expected:
        raise SystemExit(f"{what}: got {actual!r}, expected {expected!r}")


def main() -> None:
    client = connect()
    key = "app/python/" + os.environ["NAME"]

    client.put(key, "one")
    expect("get", client.get(key)[0], b"one")

    events, cancel = client.watch(key)
    client.put(key, "two")
    expect("watch", next(events).value, b"two")
    cancel()

    lease = client.lease(60)
    client.put(key + "/leased", "x", lease=lease)
    expect("lease keys", list(lease.keys), [(key + "/leased").encode()])
    lease.revoke()
    expect("get after lease revoke", client.get(key + "/leased")[0], None)

    is_two = client.transactions.value(key) == "two"
    succeeded, _ = client.transaction(compare=[is_two], success=[client.transactions.put(key, "three")], failure=[])
    expect("transaction", (succeeded, client.get(key)[0]), (True, b"three"))

    try:
        client.put("other", "x")
    except grpc.RpcError as error:
        expect("put without permission", error.code(), grpc.StatusCode.PERMISSION_DENIED)
    else:
        raise SystemExit("put without permission: unexpectedly succeeded")


main()
