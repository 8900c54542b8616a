"""Validates the whole chart with a real kube-apiserver that has the CRDs of cert-manager and Prometheus Operator."""

import os
import sys

from control_plane import ControlPlane
from harness import DEPLOY, HERE, Test

if not os.environ.get("CRDS"):
    sys.exit("missing: CRDS=absolute path of a directory with the CRDs Certificate, ServiceMonitor and PrometheusRule")


class ChartCrds(Test):
    def test_every_resource_is_accepted_in_a_restricted_namespace(self) -> None:
        api = ControlPlane(self)
        api.kubectl("create", "-f", os.environ["CRDS"])
        api.kubectl("wait", "--for=condition=established", "crd", "--all")
        flags = [f"--values={HERE}/chart-values.yaml", "--set=backup.restore.enabled=true", "--is-upgrade"]
        # The longest release name that Helm allows.
        output = api.helm("template", "x" * 53, DEPLOY / "chart", *flags)
        manifests = output[output.index("---") :]
        created = api.kubectl("create", "--validate=strict", "--warnings-as-errors", "-f", "-", stdin=manifests)
        kinds = {line.partition(".")[0] for line in created.splitlines()}
        self.assertLess({"certificate", "servicemonitor", "prometheusrule", "cronjob", "job"}, kinds)
