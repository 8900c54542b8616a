"""A dnsmasq server that serves only the test's records and never forwards queries."""

from harness import Process, Test, require

require("dnsmasq")


class NameServer:
    def __init__(self, test: Test, address: str) -> None:
        self.test, self.address = test, address
        self.process = self.start([])

    def start(self, records: list[str]) -> Process:
        isolated = ["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/"]
        log = ["--log-queries", "--log-facility=-"]
        process = self.test.start("dnsmasq", *isolated, *log, f"--listen-address={self.address}", *records)
        process.wait_for_log("started")
        return process

    def publish(self, records: list[str]) -> None:
        """Restart dnsmasq with these records, which are command-line flags."""
        self.process.kill()
        self.process = self.start(records)
