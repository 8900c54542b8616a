"""The real etcd must make the same cluster of the same SRV records."""

import os

from harness import need
from srv import ADDRESSES, DOMAIN, SrvTest, services

ETCD = os.environ["ETCD"]
need(ETCD or "ETCD, the path of an etcd 3.7")


class BesideEtcd(SrvTest):
    def found(self, suffix: str, *flags: str) -> None:
        self.names.publish(services(suffix) + ADDRESSES)
        self.are_one_cluster([self.member(0, *flags), self.member(1, *flags, program=ETCD), self.member(2, *flags)])

    def test_in_the_clear(self) -> None:
        self.found("")

    def test_with_a_token(self) -> None:
        self.found("", "--initial-cluster-token=blue")

    def test_with_tls(self) -> None:
        self.found("-ssl", *self.secure(DOMAIN))
