"""Sends requests with grpcio. driver_test.go describes the arguments, the input and the output."""

import functools
import os
import pathlib
import sys
import threading
from collections.abc import Iterator

import grpc


@functools.cache
def channel(addresses: str, policy: str, security: str) -> grpc.Channel:
    target = "ipv4:" + addresses
    options = [("grpc.lb_policy_name", policy)]
    if security != "tls":
        return grpc.insecure_channel(target, options)
    options.append(("grpc.ssl_target_name_override", sys.argv[2]))
    credentials = grpc.ssl_channel_credentials(pathlib.Path(sys.argv[1]).read_bytes())
    return grpc.secure_channel(target, credentials, options)


def report(number: str, call: grpc.Future) -> None:
    try:
        outcome = f"OK {call.result().hex()}"
    except grpc.RpcError as error:
        outcome = f"{error.code().name} {error.details()!r}"
    write(number, outcome)


def follow(number: str, responses: Iterator[bytes]) -> None:
    try:
        for response in responses:
            write(number, f"MORE {response.hex()}")
    except grpc.RpcError as error:
        write(number, f"{error.code().name} {error.details()!r}")


def write(number: str, outcome: str) -> None:
    os.write(sys.stdout.fileno(), f"{number} {outcome}\n".encode())


def main() -> None:
    calls: list[grpc.Future] = []  # grpcio cancels a call that is garbage collected.
    for line in sys.stdin:
        number, addresses, policy, security, seconds, wait, method, body = line.split()
        if method.endswith("/Watch"):
            watch = channel(addresses, policy, security).stream_stream(method)
            responses = watch(map(bytes.fromhex, body.split(",")), timeout=int(seconds), wait_for_ready=wait == "true")
            threading.Thread(target=follow, args=(number, responses), daemon=True).start()
            continue
        stub = channel(addresses, policy, security).unary_unary(method)
        call = stub.future(bytes.fromhex(body), timeout=int(seconds), wait_for_ready=wait == "true")
        call.add_done_callback(functools.partial(report, number))
        calls.append(call)


main()
