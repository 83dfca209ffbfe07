#!/usr/bin/env python3
"""Stands in for `ferrite` under `isolate.py`. Servers get an entry port and run in the servers' network.

Other commands, such as `ctl`, stay in the clients' network. The real binary replaces this process, so suites can signal it.
"""

import ctypes
import json
import os
import socket
import sys

# An entry port has this host, and the port number of its node's PD member or store.
ENTRY_HOST = "127.0.0.2"

Forward = tuple[str, str, bool]


def forward(forwards: list[Forward]) -> None:
    with socket.socket(socket.AF_UNIX) as control:
        control.connect(os.environ["FERRITE_ENTRY_CONTROL"])
        control.sendall(json.dumps(forwards).encode() + b"\n")
        control.recv(1)


def enter_servers_network() -> None:
    with open(os.environ["FERRITE_ENTRY_NETWORK"], "rb") as network:
        if ctypes.CDLL(None, use_errno=True).setns(network.fileno(), 0) != 0:
            raise OSError(ctypes.get_errno(), "enter the servers' network")


def flag(arguments: list[str], name: str) -> str:
    for word, following in zip(arguments, [*arguments[1:], ""], strict=True):
        if word == name:
            return following
        if word.startswith(f"{name}="):
            return word.removeprefix(f"{name}=")
    return ""


def prepare_server(arguments: list[str]) -> str:
    """Adds the node's entry port to the load balancer at every PD address that it knows, and returns that port."""
    own, status = flag(arguments, "--pd-addr"), flag(arguments, "--status-addr")
    entry = f"{ENTRY_HOST}:{(own or flag(arguments, '--addr')).rsplit(':', 1)[1]}"
    listed = [own, *flag(arguments, "--join").split(","), *flag(arguments, "--initial-cluster").split(",")]
    members = [member.split("=")[-1] for member in listed if member]
    forwards = [(member, entry, member == own) for member in members]
    forward(forwards + ([(status, status, True)] if status else []))
    return entry


def prepare_playground() -> str:
    """Starts a process that forwards the ports in the playground's line of JSON before it passes that line on."""
    reading, writing = os.pipe()
    if os.fork() == 0:
        os.close(writing)
        with os.fdopen(reading) as output:
            if line := output.readline():
                addresses = json.loads(line)
                forward([(member, addresses["entry"], True) for member in addresses["pds"]])
                print(line, end="", flush=True)
        os._exit(0)
    os.dup2(writing, sys.stdout.fileno())
    return f"{ENTRY_HOST}:0"


def main(arguments: list[str]) -> None:
    if arguments[0] in ("server", "playground"):
        entry = prepare_server(arguments) if arguments[0] == "server" else prepare_playground()
        arguments += ["--entry-addr", entry]
        enter_servers_network()
    os.execv(os.environ["FERRITE_ENTRY_BINARY"], ["ferrite", *arguments])


if __name__ == "__main__":
    main(sys.argv[1:])
