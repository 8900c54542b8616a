"""Members and clients find a cluster by the SRV records of a real name server."""

import json

from harness import READY, run, until
from srv import ADDRESSES, DOMAIN, MEMBERS, SrvTest, services


class Srv(SrvTest):
    def test_three_find_each_other_and_need_no_records_to_start_again(self) -> None:
        self.names.publish(services() + ADDRESSES)
        members = [self.member(number) for number in MEMBERS]
        self.are_one_cluster(members)
        self.names.publish(ADDRESSES)
        members[0].kill()
        self.member(0).says(READY)
        self.assertIn("has no records", run("detcdctl", f"--discovery-srv={DOMAIN}", "get", "a", fails=True))

    def test_a_name_chooses_among_the_clusters_of_a_domain(self) -> None:
        self.names.publish([*services("-blue"), *ADDRESSES, f"--srv-host=_etcd-server._tcp.{DOMAIN},m0.{DOMAIN},2480"])
        blue = "--discovery-srv-name=blue"
        self.are_one_cluster([self.member(number, blue) for number in MEMBERS], blue)

    def test_records_and_names_that_come_late_are_waited_for(self) -> None:
        members = [self.member(number) for number in MEMBERS]
        self.names.process.says("query[SRV]")
        self.names.publish(services() + ADDRESSES[:2])
        self.names.process.says(f"m2.{DOMAIN} is NXDOMAIN")
        self.names.publish(services() + ADDRESSES)
        self.are_one_cluster(members)

    def test_a_member_that_is_not_listed_is_refused(self) -> None:
        self.names.publish([*services(), *ADDRESSES, f"--host-record=m3.{DOMAIN},127.0.0.13"])
        member = self.member(3)
        self.assertEqual(member.exit(), 1)
        line = json.loads(member.log().splitlines()[-1])
        self.assertIn('cannot find local etcd member "m3" in SRV records', line["error"])
        self.assertTrue(line["hint"])
        self.assertFalse((self.files / "m3/member/wal").exists())

    def test_tls_with_an_own_authority(self) -> None:
        self.names.publish(services("-ssl") + ADDRESSES)
        flags = [*self.secure(), f"--peer-trusted-ca-file={self.authority}"]
        self.are_one_cluster([self.member(number, *flags) for number in MEMBERS])

    def test_tls_with_the_authorities_of_the_system_takes_certificates_for_the_domain(self) -> None:
        self.names.publish(services("-ssl") + ADDRESSES)
        flags = self.secure(DOMAIN)
        self.are_one_cluster([self.member(number, *flags) for number in MEMBERS], "--insecure-discovery=false")

    def test_tls_with_the_authorities_of_the_system_takes_no_others(self) -> None:
        self.names.publish(services("-ssl") + ADDRESSES)
        flags = self.secure()
        first, _ = (self.member(number, *flags) for number in (0, 1))
        until("they have met", lambda: "refused by the client" in first.log() or READY in first.log())
        self.assertNotIn(READY, first.log())
