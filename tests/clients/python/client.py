"""Does with python-etcd3 what README.md tells."""

import os

import etcd3
import grpc


def connect() -> etcd3.Etcd3Client:
    """Log in with the password, if there is one; otherwise the certificate tells who this is."""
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


def expect(what: str, seen: object, wanted: object) -> None:
    """Fail with both, if they differ."""
    if seen != wanted:
        raise SystemExit(f"{what}: {seen!r}, not {wanted!r}")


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
    expect("keys of the lease", list(lease.keys), [(key + "/leased").encode()])
    lease.revoke()
    expect("get after the lease", client.get(key + "/leased")[0], None)

    is_there = client.transactions.value(key) == "two"
    succeeded, _ = client.transaction(compare=[is_there], success=[client.transactions.put(key, "three")], failure=[])
    expect("transaction", (succeeded, client.get(key)[0]), (True, b"three"))

    try:
        client.put("other", "x")
    except grpc.RpcError as why:
        expect("put without the right", why.code(), grpc.StatusCode.PERMISSION_DENIED)
    else:
        raise SystemExit("put without the right: it succeeds")


main()
