"""A gRPC server, and a client that calls it directly and through the ingress. Runs with Debian's python3-grpcio."""

import queue
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc


def echo(requests, context):
    for request in requests:
        yield request.upper()
    context.abort(grpc.StatusCode.NOT_FOUND, "no more orders")


def converse(channel):
    """Each message is sent only after the reply to the previous one, so a proxy that buffers would stall."""
    messages = queue.Queue()
    replies = channel.stream_stream("/Shop/Echo")(iter(messages.get, None), timeout=120, wait_for_ready=True)
    for message in (b"one", b"two", b"three"):
        messages.put(message)
        print(next(replies).decode(), end=" ")
    messages.put(None)
    print(replies.code().name, replies.details())


handler = grpc.method_handlers_generic_handler("Shop", {"Echo": grpc.stream_stream_rpc_method_handler(echo)})
server = grpc.server(ThreadPoolExecutor(), [handler])
server.add_insecure_port("127.0.0.2:8002")
server.start()
options = [("grpc.enable_http_proxy", 0), ("grpc.ssl_target_name_override", "shop.test")]
converse(grpc.insecure_channel("127.0.0.2:8002", options))
converse(grpc.secure_channel("127.0.0.1:443", grpc.ssl_channel_credentials(Path(sys.argv[1]).read_bytes()), options))
server.stop(0)
