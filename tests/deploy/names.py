"""A real name server, which knows what a test tells it and asks nobody else."""

from harness import Process, Test, need

need("dnsmasq")


class NameServer:
    def __init__(self, test: Test, address: str) -> None:
        self.test, self.address = test, address
        self.process = self.start([])

    def start(self, records: list[str]) -> Process:
        alone = ["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/"]
        log = ["--log-queries", "--log-facility=-"]
        process = self.test.start("dnsmasq", *alone, *log, f"--listen-address={self.address}", *records)
        process.says("started")
        return process

    def publish(self, records: list[str]) -> None:
        """Records are flags of dnsmasq, which reads them only at its start."""
        self.process.kill()
        self.process = self.start(records)
