"""Simulated followers for `cluster_scale`. Each has its own loopback address and speaks the real wire protocols.

A node replies to gossip probes, votes, acknowledges heartbeats, downloads each schedule, sends reports, compares its
releases with the leader's and responds to queries, all with the cluster key and the daemon's timers. To stay cheap, the
nodes do not talk to each other: they are never candidates, a query relay makes up its group's samples, and a response
that all of them download is decoded and verified once.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import gzip
import itertools
import random
import re
import socket
import struct
import time
import zlib
from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np
from aiohttp import web

from manor import VERSION
from manor.cantal.fanout import messages as fanout
from manor.cantal.gossip import messages as gossip
from manor.cantal.gossip.codec import Codec
from manor.cantal.promql.arrays import Vector
from manor.config.ports import CANTAL_PORT, VERWALTER_PORT
from manor.http.trust.keys import ClusterKeys
from manor.http.trust.requests import sign
from manor.model import reports, schedule
from manor.model.limits import scaled_timeout
from manor.model.schedule_parts import Schedule
from manor.verwalter.election import messages as election
from manor.verwalter.election import replication
from manor.verwalter.images import peer_client
from manor.verwalter.images.service import MAINTAIN_EVERY_S
from manor.verwalter.render import node_report

CLUSTER = "bench"
LEADER = "127.0.0.1"
LEADER_ID = "f" * 32
SIOCGSTAMP = 0x8906  # linux/sockios.h: when the last packet arrived


class Fleet(contextlib.ExitStack):
    """What the simulated nodes share."""

    def __init__(self, keys: ClusterKeys, images: dict[str, str]) -> None:
        super().__init__()
        self.keys = {purpose: keys.purpose(purpose) for purpose in ("gossip", "peer", "election", "node-report")}
        self.codec = Codec(self.keys["gossip"])
        self.sandboxes = {name: reports.Sandbox(images={image: "0" * 64}) for name, image in images.items()}
        self.nodes: dict[str, SimulatedNode] = {}
        self.heartbeats: list[float] = []  # arrival times, from the kernel
        self.announced_at: dict[str, float] = {}  # by hash
        self.led_at: dict[int, float] = {}  # the first heartbeat of each epoch
        self.failed_requests = 0
        self._decoded: dict[bytes, schedule.Envelope] = {}

    async def add(self, number: int) -> SimulatedNode:
        node = SimulatedNode(self, number)
        self.nodes[node.id] = node
        server = await asyncio.get_running_loop().create_server(web.Server(node.query), node.address, CANTAL_PORT)
        self.callback(server.close)
        for work in (node.join, node.replicate, node.report, node.compare_releases):
            self.callback(asyncio.create_task(work()).cancel)
        return node

    def listen(self, address: str, port: int, receive: Callable[[bytes], None]) -> socket.socket:
        loop, udp = asyncio.get_running_loop(), self.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        udp.bind((address, port))
        loop.add_reader(udp, lambda: receive(udp.recv(8192)))
        self.callback(loop.remove_reader, udp)
        return udp

    def decode(self, body: bytes, base: schedule.Envelope | None) -> schedule.Envelope:
        if body not in self._decoded:
            text = body if body.startswith(b"{") else zlib.decompress(body, 32 + zlib.MAX_WBITS)
            self._decoded[body] = schedule.decode(text, source=LEADER, bytes_max=len(text), base=base)
        return self._decoded[body]


class SimulatedNode:
    def __init__(self, fleet: Fleet, number: int) -> None:
        self._fleet, self._is_timekeeper, self._rng = fleet, not fleet.nodes, random.Random(number)
        self.id, self.name = self._rng.randbytes(16).hex(), f"node{number}"
        self.address = f"127.1.{number // 250}.{number % 250 + 1}"
        self.envelope: schedule.Envelope | None = None
        self.adopted_at = 0.0
        self.reported: str | None = None  # the schedule in its last accepted report
        self.refusal = ""
        self.instances: dict[str, reports.Instance] = {}
        self.report_due = asyncio.Event()
        self._download_due, self._releases_due, self._has_leader = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._target: schedule.Stamp | None = None
        self._has_joined, self._epoch = False, 0
        self._started_ms, self._counter = int(time.time() * 1000), itertools.count(1)
        addresses = (f"{self.address}:{CANTAL_PORT}",)
        self._record = gossip.Record(
            bytes.fromhex(self.id), self._started_ms, addresses, self.name, self.name, CANTAL_PORT, VERSION
        )
        self._connections: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
        self._gossip = fleet.listen(self.address, CANTAL_PORT, self._receive_gossip)
        self._election = fleet.listen(self.address, VERWALTER_PORT, self._receive_election)

    # cantal.

    async def join(self) -> None:
        while not self._has_joined:
            await asyncio.sleep(self._rng.uniform(0, len(self._fleet.nodes) / 500))
            self._send_gossip(gossip.Ping(next(self._counter), self._record, gossip.Report()))
            await asyncio.sleep(1)

    def _receive_gossip(self, data: bytes) -> None:
        packet = self._fleet.codec.decode(data)
        assert isinstance(packet, gossip.Packet), packet
        if packet.your_rank is not None and gossip.incarnation_of(packet.your_rank) >= self._record.incarnation:
            self._record = msgspec.structs.replace(self._record, incarnation=self._record.incarnation + 1)  # refute
        if isinstance(packet.body, gossip.Ping):
            self._send_gossip(gossip.Pong(packet.body.seq, self._record, gossip.Report()))
        self._has_joined |= packet.your_rank is None and not isinstance(packet.body, gossip.Ping)

    def _send_gossip(self, body: gossip.Body) -> None:
        packet = gossip.Packet(CLUSTER, self._record.id, self._started_ms, next(self._counter), body)
        self._gossip.sendto(self._fleet.codec.encode(packet), (LEADER, CANTAL_PORT))

    async def query(self, request: web.BaseRequest) -> web.Response:
        """Respond to any PromQL expression with one series per node."""
        query = fanout.decode_request(await request.read())
        labels: Any = [(("instance", self._fleet.nodes[id].name),) for id in (self.id, *query.relay)]
        tables = []
        for part in query.parts:
            values = np.full((len(labels), part.steps), time.time() if "node_time" in part.text else 0.25)
            tables.append((fanout.table_of(Vector(labels, values, values > 0, np.zeros(len(labels), bool))),))
        nonce = bytes.fromhex(request.headers["Authorization"].split(":")[1])
        response = fanout.NodeResponse(parts=tuple(tables), data=query.payload)
        return web.Response(body=self._fleet.keys["peer"].seal(nonce, fanout.encode(response)))

    # verwalter.

    def _receive_election(self, data: bytes) -> None:
        fleet = self._fleet
        packet = election.decode(data, fleet.keys["election"])
        reply = packet.message  # a vote is confirmed by repeating it
        if isinstance(reply, election.Ping):
            reply = election.Pong(reply.epoch)
            self._has_leader.set()
            if reply.epoch != self._epoch:
                fleet.led_at.setdefault(reply.epoch, time.time())
                self._epoch = reply.epoch
                self._connections.clear()
                self.report_due.set()
            if self._is_timekeeper:
                seconds, microseconds = struct.unpack("ll", fcntl.ioctl(self._election, SIOCGSTAMP, bytes(16)))
                fleet.heartbeats.append(seconds + microseconds / 1e6)
            if packet.schedule is not None and packet.schedule != self._target:
                fleet.announced_at.setdefault(packet.schedule.hash, time.time())
                self._target = packet.schedule
                self._download_due.set()
        stamp = None if self.envelope is None else self.envelope.stamp
        packet = election.Packet(self.id, reply, packet.cluster, bytes(8), next(self._counter), stamp)
        self._election.sendto(election.encode(packet, fleet.keys["election"]), (LEADER, VERWALTER_PORT))

    async def replicate(self) -> None:
        while await self._download_due.wait():
            if len(self._fleet.nodes) >= replication.SPREAD_ABOVE_NODES:
                await asyncio.sleep(self._rng.uniform(0, replication.SPREAD_S))
            self._download_due.clear()
            assert self._target is not None
            base = "" if self.envelope is None else f"&from={self.envelope.hash}"
            if body := await self._request("GET", f"/v1/schedule?hash={self._target.hash}{base}"):
                self._adopt(self._fleet.decode(body, self.envelope))
            else:
                self._download_due.set()

    def _adopt(self, envelope: schedule.Envelope) -> None:
        """New instances are ready at once."""
        self.envelope, self.adopted_at = envelope, time.time()
        placed = {"nodes": {self.name: envelope.data["nodes"].get(self.name, {})}}
        ready = {
            placement.instance_name(index): reports.Instance(
                state="ready", since=self._started_ms, image=placement.image
            )
            for placement in Schedule(placed).placements
            for index in range(placement.count)
        }
        self.instances = {name: self.instances.get(name, instance) for name, instance in ready.items()}
        self.report_due.set()
        self._releases_due.set()

    async def report(self) -> None:
        rendered, failures = reports.RoleReport(ok=True, deployment="d" * 24, at=self._started_ms), 0
        while await self._has_leader.wait():
            self.report_due.clear()
            report = reports.NodeReport(
                id=self.id,
                hostname=self.name,
                version=VERSION,
                protocol=reports.PROTOCOL,
                at=int(time.time() * 1000),
                schedule=None if self.envelope is None else self.envelope.hash,
                roles={name.partition("/")[0]: rendered for name in self.instances},
                machine={"capacity": {"cpu": 16.0, "memory": 64e9}},
                sandboxes=self._fleet.sandboxes,
                instances=self.instances,
            )
            is_accepted = await self._request("POST", node_report.PATH, msgspec.json.encode(report))
            failures = 0 if is_accepted else failures + 1
            await asyncio.sleep(node_report.pause_after(failures))
            if is_accepted:
                self.reported = report.schedule
                await _wait(self.report_due, node_report.REPORT_EVERY_S)

    async def compare_releases(self) -> None:
        while await self._has_leader.wait():
            await _wait(self._releases_due, MAINTAIN_EVERY_S)
            self._releases_due.clear()
            await self._request("GET", "/v1/delivery/runtime", timeout_s=peer_client.TIMEOUT_S)

    async def _request(self, method: str, path: str, body: bytes = b"", timeout_s: float | None = None) -> bytes | None:
        """Return the body of a successful response. aiohttp's client would cost more CPU than the leader does."""
        keys, writer = self._fleet.keys["node-report"], None
        signature = sign(keys, method=method, path=path, body=body, node_id=self.id, to=LEADER_ID, now=time.time())
        lines = [f"{method} {path} HTTP/1.1", f"Host: {LEADER}", f"Authorization: {signature}"]
        if body:
            body = gzip.compress(body, 1)
            lines += ["Content-Type: application/json", "Content-Encoding: gzip", f"Content-Length: {len(body)}"]
        try:
            async with asyncio.timeout(timeout_s or scaled_timeout(node_report.SEND_WITHIN_S, len(self._fleet.nodes))):
                reader, writer = self._connections.pop() if self._connections else await self._connect()
                writer.write("\r\n".join([*lines, "Accept-Encoding: gzip, deflate", "", ""]).encode() + body)
                head = await reader.readuntil(b"\r\n\r\n")
            content = await reader.readexactly(int(re.findall(rb"Content-Length: (\d+)", head)[0]))
        except (OSError, EOFError):
            if writer is not None:
                writer.close()
        else:
            self._connections.append((reader, writer))
            if head.startswith(b"HTTP/1.1 200"):
                return content
            self.refusal = content.decode()
        self._fleet.failed_requests += 1
        return None

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(LEADER, VERWALTER_PORT, local_addr=(self.address, 0))
        self._fleet.callback(writer.close)
        return reader, writer


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(event.wait(), timeout_s)
