"""Does with etcd3gw, over the JSON gateway, what README.md tells."""

import base64
import os

import etcd3gw
import requests


def connect() -> etcd3gw.Etcd3Client:
    """Keep a token in the session: the client has no logins of its own."""
    session = requests.Session()
    # Else a list of authorities in the environment would take the place of this one.
    session.trust_env = False
    session.verify = os.environ["CA"]
    session.cert = (os.environ["CERT"], os.environ["KEY"])
    client = etcd3gw.Etcd3Client(
        host=os.environ["HOST"], port=int(os.environ["PORT"]), protocol="https", timeout=10, session=session
    )
    login = {"name": os.environ["NAME"], "password": os.environ["PASSWORD"]}
    session.headers["Authorization"] = client.post(client.get_url("/auth/authenticate"), json=login)["token"]
    return client


def expect(what: str, seen: object, wanted: object) -> None:
    """Fail with both, if they differ."""
    if seen != wanted:
        raise SystemExit(f"{what}: {seen!r}, not {wanted!r}")


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def use(client: etcd3gw.Etcd3Client) -> None:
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
    expect("keys of the lease", lease.keys(), [(key + "/leased").encode()])
    lease.revoke()
    expect("get after the lease", client.get(key + "/leased"), [])

    is_there = {"key": encoded(key), "target": "VALUE", "value": encoded("two")}
    put = {"request_put": {"key": encoded(key), "value": encoded("three")}}
    done = client.transaction({"compare": [is_there], "success": [put], "failure": []})
    expect("transaction", (done["succeeded"], client.get(key)), (True, [b"three"]))

    try:
        client.put("other", "x")
    except etcd3gw.exceptions.Etcd3Exception as why:
        expect("put without the right", "permission denied" in str(why.detail_text), True)
    else:
        raise SystemExit("put without the right: it succeeds")


def main() -> None:
    if os.environ["PASSWORD"]:
        return use(connect())
    # As in etcd, whom a certificate names is not known here, and is told so.
    answer = requests.post(
        f"https://{os.environ['HOST']}:{os.environ['PORT']}/v3/kv/range",
        json={"key": encoded("app/")},
        verify=os.environ["CA"],
        cert=(os.environ["CERT"], os.environ["KEY"]),
        timeout=10,
    )
    expect("the name in a certificate", (answer.status_code, "CommonName" in answer.text), (400, True))


main()
