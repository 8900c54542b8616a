"""Members and clients discover a cluster through SRV records on a real DNS server."""

import json

from harness import READY, ctl, run, wait_until
from srv import ADDRESSES, DOMAIN, MEMBERS, SrvTest, services


class Srv(SrvTest):
    def test_members_bootstrap_from_srv_records_and_restart_without_them(self) -> None:
        self.dns.publish(services() + ADDRESSES)
        members = [self.member(number) for number in MEMBERS]
        self.assert_one_cluster(members)
        self.dns.publish(ADDRESSES)
        members[0].kill()
        self.member(0).wait_for_log(READY)
        self.assertIn("has no records", run("detcdctl", f"--discovery-srv={DOMAIN}", "get", "a", fails=True))

    def test_srv_name_selects_one_cluster_in_a_domain(self) -> None:
        self.dns.publish([*services("-blue"), *ADDRESSES, f"--srv-host=_etcd-server._tcp.{DOMAIN},m0.{DOMAIN},2480"])
        blue = "--discovery-srv-name=blue"
        self.assert_one_cluster([self.member(number, blue) for number in MEMBERS], blue)

    def test_members_wait_for_late_dns_records(self) -> None:
        members = [self.member(number) for number in MEMBERS]
        self.dns.process.wait_for_log("query[SRV]")
        self.dns.publish(services() + ADDRESSES[:2])
        self.dns.process.wait_for_log(f"m2.{DOMAIN} is NXDOMAIN")
        self.dns.publish(services() + ADDRESSES)
        self.assert_one_cluster(members)

    def test_unlisted_member_fails_to_start(self) -> None:
        self.dns.publish([*services(), *ADDRESSES, f"--host-record=m3.{DOMAIN},127.0.0.13"])
        member = self.member(3)
        self.assertEqual(member.wait(), 1)
        line = json.loads(member.log().splitlines()[-1])
        self.assertIn('cannot find local etcd member "m3" in SRV records', line["error"])
        self.assertTrue(line["hint"])
        self.assertFalse((self.files / "m3/member/wal").exists())

    def test_tls_with_a_private_ca(self) -> None:
        self.dns.publish(services("-ssl") + ADDRESSES)
        flags = [*self.secure(), f"--peer-trusted-ca-file={self.ca_file}"]
        self.assert_one_cluster([self.member(number, *flags) for number in MEMBERS])

    def test_tls_with_system_cas_accepts_certificates_for_the_domain(self) -> None:
        self.dns.publish(services("-ssl") + ADDRESSES)
        flags = self.secure(DOMAIN)
        self.assert_one_cluster([self.member(number, *flags) for number in MEMBERS], "--insecure-discovery=false")

    def test_tls_with_system_cas_rejects_certificates_without_the_domain(self) -> None:
        self.dns.publish(services("-ssl") + ADDRESSES)
        flags = self.secure()
        first, _ = (self.member(number, *flags) for number in (0, 1))
        wait_until("the peers connect", lambda: "refused by the client" in first.log() or READY in first.log())
        self.assertNotIn(READY, first.log())

    def test_proxies_use_validated_srv_records_by_priority(self) -> None:
        clients = [f"--srv-host=_etcd-client-ssl-p._tcp.{DOMAIN},m{n}.{DOMAIN},2379,{9 - n}" for n in MEMBERS]
        plaintext = f"--srv-host=_etcd-client-p._tcp.{DOMAIN},m0.{DOMAIN},2379,0"
        self.dns.publish([*services("-ssl"), *ADDRESSES, *clients, plaintext])
        flags = self.secure(DOMAIN)
        members = [self.member(number, *flags) for number in MEMBERS]
        self.assert_one_cluster(members)
        start, trust = ["start", f"--discovery-srv={DOMAIN}", "--discovery-srv-name=p"], f"--cacert={self.ca_file}"
        self.start("detcd", "gateway", *start, f"--trusted-ca-file={self.ca_file}").wait_for_log("ready to proxy")
        self.start("detcd", "grpc-proxy", *start, trust, "--listen-addr=:23791").wait_for_log("started gRPC proxy")
        self.assertEqual(ctl("--endpoints=127.0.0.1:23791", "get", "a"), "a\n1")

        def member_id(address: str) -> int:
            response = ctl(trust, f"--endpoints=https://{address}", "get", "a", "--consistency=s", "-w", "json")
            return json.loads(response)["header"]["member_id"]

        for number in (2, 1):
            self.assertEqual({member_id("127.0.0.1:23790") for _ in range(3)}, {member_id(f"m{number}.{DOMAIN}:2379")})
            members[number].kill()
