"""etcd and detcd members must bootstrap one cluster from the same SRV records."""

import os

from harness import require
from srv import ADDRESSES, DOMAIN, SrvTest, services

ETCD = os.environ["ETCD"]
require(ETCD or "ETCD, the path of an etcd 3.7")


class MixedCluster(SrvTest):
    def bootstrap(self, suffix: str, *flags: str) -> None:
        self.dns.publish(services(suffix) + ADDRESSES)
        self.assert_one_cluster([self.member(0, *flags), self.member(1, *flags, program=ETCD), self.member(2, *flags)])

    def test_plaintext(self) -> None:
        self.bootstrap("")

    def test_with_a_cluster_token(self) -> None:
        self.bootstrap("", "--initial-cluster-token=blue")

    def test_with_tls(self) -> None:
        self.bootstrap("-ssl", *self.secure(DOMAIN))
