"""Uses grpcio with an address list and with a Unix socket. It sends both as authorities that are not valid in a URI."""

import os

import grpc
from etcd3 import etcdrpc


def use(target: str) -> None:
    channel = grpc.insecure_channel(target)
    # Without TLS no certificate names a user, so both runs log in.
    login = etcdrpc.AuthenticateRequest(name="alice", password="pass word")
    token = [("token", etcdrpc.AuthStub(channel).Authenticate(login, timeout=10).token)]
    store, key = etcdrpc.KVStub(channel), b"app/grpcio"
    store.Put(etcdrpc.PutRequest(key=key, value=target.encode()), metadata=token, timeout=10)
    found = store.Range(etcdrpc.RangeRequest(key=key), metadata=token, timeout=10)
    if found.kvs[0].value != target.encode():
        raise SystemExit(f"{target}: {found}")


port = os.environ["PLAINTEXT_PORT"]
use(f"ipv4:127.0.0.1:{port},127.0.0.1:{port}")
use("unix:" + os.environ["SOCKET"])
