"""`manor doctor`: check a machine or a cluster, and print one line per check with the fix for each problem.

A check is a generator of findings, listed in `machine.CHECKS` or `cluster.CLUSTER_CHECKS`.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict

from manor.cli.doctor.finding import Finding, Verdict
from manor.cli.doctor.machine import CHECKS
from manor.config.errors import ManorError


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="manor doctor", description="Check machines and suggest a fix for each problem."
    )
    parser.add_argument("hosts", metavar="HOST", nargs="*", help="SSH destinations to check (default: this machine)")
    parser.add_argument("--cluster", metavar="NAME", help="check all hosts of this cluster")
    parser.add_argument("--json", action="store_true", help="print the findings as a JSON list")
    arguments = parser.parse_args(argv)
    try:
        findings = list(_findings(arguments))
    except ManorError as error:
        print(f"manor doctor: {error}", file=sys.stderr)
        return error.exit_status
    if arguments.json:
        print(json.dumps([asdict(finding) | {"verdict": finding.verdict.value} for finding in findings]))
    else:
        width = max(len(finding.what) for finding in findings)
        for finding in findings:
            print(f"{finding.verdict.value:<8} {finding.what:<{width}} {finding.text}")
    if any(finding.verdict is Verdict.LACKING for finding in findings):
        print("manor doctor: a required check failed", file=sys.stderr)
        return 1
    return 0


def _findings(arguments: argparse.Namespace) -> Iterator[Finding]:
    if not arguments.hosts and arguments.cluster is None:
        for check in CHECKS:
            yield from check()
        return
    from manor.cli.clusters import DEFAULT, Cluster
    from manor.cli.doctor.cluster import check_cluster

    cluster = Cluster.open(arguments.cluster or DEFAULT, create=bool(arguments.hosts))
    yield from check_cluster(cluster, [cluster.remote(host) for host in arguments.hosts or cluster.file.hosts])
