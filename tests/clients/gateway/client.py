"""Runs the checks in README.md with etcd3gw, over the JSON gateway."""

import base64
import os

import etcd3gw
import requests


def connect() -> etcd3gw.Etcd3Client:
    """Authenticate and store the token in the session, because etcd3gw has no login support."""
    session = requests.Session()
    # Otherwise, a CA bundle set in the environment would override session.verify.
    session.trust_env = False
    session.verify = os.environ["CA"]
    session.cert = (os.environ["CERT"], os.environ["KEY"])
    client = etcd3gw.Etcd3Client(
        host=os.environ["HOST"], port=int(os.environ["PORT"]), protocol="https", timeout=10, session=session
    )
    login = {"name": os.environ["NAME"], "password": os.environ["PASSWORD"]}
    session.headers["Authorization"] = client.post(client.get_url("/auth/authenticate"), json=login)["token"]
    return client


def expect(what: str, actual: object, expected: object) -> None:
    if actual != expected:
        raise SystemExit(f"{what}: got {actual!r}, expected {expected!r}")


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def run_checks(client: etcd3gw.Etcd3Client) -> None:
    key = "app/gateway/" + os.environ["NAME"]

    client.put(key, "one")
    expect("get", client.get(key), [b"one"])

    events, cancel = client.watch(key)
    client.put(key, "two")
    expect("watch", next(events)["kv"]["value"], b"two")
    # The client parses each HTTP chunk as one message.
    client.put(key, "v" * 200_000)
    expect("watch of a large value", len(next(events)["kv"]["value"]), 200_000)
    client.put(key, "two")
    cancel()

    lease = client.lease(60)
    client.put(key + "/leased", "x", lease)
    expect("lease keys", lease.keys(), [(key + "/leased").encode()])
    lease.revoke()
    expect("get after lease revoke", client.get(key + "/leased"), [])

    is_two = {"key": encoded(key), "target": "VALUE", "value": encoded("two")}
    put = {"request_put": {"key": encoded(key), "value": encoded("three")}}
    result = client.transaction({"compare": [is_two], "success": [put], "failure": []})
    expect("transaction", (result["succeeded"], client.get(key)), (True, [b"three"]))

    try:
        client.put("other", "x")
    except etcd3gw.exceptions.Etcd3Exception as error:
        expect("put without permission", "permission denied" in str(error.detail_text), True)
    else:
        raise SystemExit("put without permission: unexpectedly succeeded")


def main() -> None:
    if os.environ["PASSWORD"]:
        return run_checks(connect())
    # As in etcd, the gateway rejects authentication by certificate CN with an explicit error.
    response = requests.post(
        f"https://{os.environ['HOST']}:{os.environ['PORT']}/v3/kv/range",
        json={"key": encoded("app/")},
        verify=os.environ["CA"],
        cert=(os.environ["CERT"], os.environ["KEY"]),
        timeout=10,
    )
    expect("authentication by CN", (response.status_code, "CommonName" in response.text), (400, True))


main()
