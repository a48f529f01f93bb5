"""An instance is held back by the sockets that it really has. This process stands in for it."""

import os
import socket

from manor.host.lithos_files.state import Record
from manor.lithos.network.listeners import LISTEN_WITHIN_S, find_listeners
from manor.lithos.network.port_tracker import PortTracker
from manor.model.network.expected_ports import ExpectedPorts
from manor.model.network.service_map import SERVICE_NUMBERS, Service, ServiceMap


def test_no_time_makes_up_for_a_closed_port():
    record = Record(
        name="shop/web-b.0",
        owner="master",
        config="",
        id="new",
        boot_id="",
        state="running",
        init_pid=os.getpid(),
        networks=("default",),
        ready_at=0.0,
    )
    now = 10 * LISTEN_WITHIN_S
    tracker = PortTracker()
    with socket.socket() as server:
        server.bind(("", 0))
        port = server.getsockname()[1]
        expected = {"web-b": ExpectedPorts(required=((port,),), inherited=(port,))}
        service = Service(sandbox="shop", number=SERVICE_NUMBERS.start, ports={}, expected_ports=expected)
        services = ServiceMap(version=1, services={"shop/web": service})
        assert find_listeners(services, [record], (), now).held_back == {"new"}
        tracker.scan([record], {record.name}, now)

        server.listen()
        assert tracker.scan([record], {record.name}, now + 2)
        assert port in tracker.sightings[record.name].ports.reachable
        assert find_listeners(services, [record], (), now + 2).held_back == set()
