"""Tests the pytest fixture. FERRITE_BIN names the server."""

import os
import socket
from pathlib import Path

import pytest
from ferrite_client import RawClient
from ferrite_client.testing import ThrowawayServer


def write_to_empty_database(server: ThrowawayServer) -> RawClient:
    client = RawClient.connect(server.endpoint, deadline=30.0).wait()
    assert client.get(b"greeting").wait() is None
    client.put(b"greeting", b"hello").wait()
    return client


def test_servers_are_separate_and_stop_while_clients_are_connected(ferrite: ThrowawayServer) -> None:
    write_to_empty_database(ferrite)
    with ThrowawayServer() as other:
        client = write_to_empty_database(other)
    host, port = other.endpoint.split(":")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((host, int(port)))
    client.close()


def test_a_failed_start_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(RuntimeError, match="reported no address"):
        ThrowawayServer("--keep")
    monkeypatch.setenv("FERRITE_BIN", "/no/such/ferrite")
    with pytest.raises(RuntimeError, match="set FERRITE_BIN"):
        ThrowawayServer()


def test_a_running_server_is_shared_and_keeps_its_data(ferrite: ThrowawayServer, monkeypatch: pytest.MonkeyPatch) -> None:
    client = write_to_empty_database(ferrite)
    monkeypatch.setenv("FERRITE_TEST_ENDPOINT", ferrite.endpoint)
    monkeypatch.setenv("FERRITE_BIN", "/no/such/ferrite")
    with ThrowawayServer() as first, ThrowawayServer() as second:
        assert first.endpoint == second.endpoint == ferrite.endpoint
        assert first.prefix != second.prefix
    assert client.get(b"greeting").wait() == b"hello"


@pytest.mark.parametrize("directory", ["bin", "vendor/lib/bin", "on-path"])
def test_the_wheels_binary_is_found(directory: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The binary is where pip recorded it, where `pip install --target` puts it, or only on PATH."""
    info = tmp_path / "vendor/lib/ferrite_server-1.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: ferrite-server\nVersion: 1\n")
    (info / "RECORD").write_text("../../bin/ferrite,,\n")
    (tmp_path / directory).mkdir()
    (tmp_path / directory / "ferrite").symlink_to(os.environ["FERRITE_BIN"])
    monkeypatch.syspath_prepend(info.parent)
    monkeypatch.delenv("FERRITE_BIN")
    monkeypatch.setenv("PATH", str(tmp_path / "on-path"))
    with ThrowawayServer() as server:
        assert server.endpoint
