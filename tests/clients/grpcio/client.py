"""Tests grpcio with an address list and a Unix socket. For both, it sends an :authority that is not valid in a URI."""

import os

import grpc
from etcd3 import etcdrpc


def run_checks(target: str) -> None:
    channel = grpc.insecure_channel(target)
    # Without TLS there is no client certificate, so both runs use a password.
    login = etcdrpc.AuthenticateRequest(name="alice", password="pass word")
    token = [("token", etcdrpc.AuthStub(channel).Authenticate(login, timeout=10).token)]
    store, key = etcdrpc.KVStub(channel), b"app/grpcio"
    store.Put(etcdrpc.PutRequest(key=key, value=target.encode()), metadata=token, timeout=10)
    response = store.Range(etcdrpc.RangeRequest(key=key), metadata=token, timeout=10)
    if response.kvs[0].value != target.encode():
        raise SystemExit(f"{target}: {response}")


port = os.environ["PLAINTEXT_PORT"]
run_checks(f"ipv4:127.0.0.1:{port},127.0.0.1:{port}")
run_checks("unix:" + os.environ["SOCKET"])
