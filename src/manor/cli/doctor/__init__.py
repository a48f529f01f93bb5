"""`manor doctor`: check a machine or a cluster, and print one line per check with the fix for each problem.

A check is a generator of findings, listed in `machine.CHECKS` or `cluster.CLUSTER_CHECKS`.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator

from manor.cli.doctor.machine import CHECKS, client
from manor.cli.runner import Command, Context, Parser
from manor.config.errors import ManorError
from manor.config.findings import Finding, print_findings


def _arguments(parser: Parser) -> None:
    text = "SSH destinations to check (default: this machine, or all hosts of --cluster)"
    parser.add_argument("hosts", metavar="HOST", nargs="*", help=text)


def _run(context: Context) -> None:
    arguments = context.options
    findings = list(_findings(arguments))
    print_findings(findings, as_json=arguments.json, reword=context.reword)
    if not arguments.json and not arguments.hosts and arguments.cluster is None:
        _mention_clusters(context)
    if any(finding.is_failure for finding in findings):
        raise ManorError("a required check failed")


def _mention_clusters(context: Context) -> None:
    from manor.deploy.provision.clusters import kept

    try:
        commands = [f"`manor doctor --cluster {name}`" for name in kept()]
    except OSError:  # HOME may be another user's
        return
    if commands:
        context.note(f"only this machine was checked; for a cluster, run {' or '.join(commands)}")


def _findings(arguments: argparse.Namespace) -> Iterator[Finding]:
    if not arguments.hosts and arguments.cluster is None:
        for check in CHECKS if sys.platform == "linux" else (client,):
            yield from check()
        return
    from manor.cli.doctor.cluster import check_cluster
    from manor.cli.project import choose_cluster
    from manor.deploy.provision.clusters import DEFAULT, Cluster

    if arguments.hosts:
        cluster = Cluster.open(arguments.cluster or DEFAULT, create=True)
    else:
        cluster = choose_cluster(arguments.cluster)
    yield from check_cluster(cluster, [cluster.remote(host) for host in arguments.hosts or cluster.file.hosts])


main = Command(
    "doctor",
    "Check machines and suggest a fix for each problem.",
    _run,
    _arguments,
    json="print the findings as a JSON list",
)
