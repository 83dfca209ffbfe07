"""Tests the HTTP API against the OpenAPI description that it serves: `cargo xtask test --openapi [EXAMPLES]`.

Schemathesis draws valid and invalid requests for each operation. The server must accept the first kind, reject the
second, and give only the responses that are described. Each run draws the same requests.
"""

import json
import os
import subprocess
from collections.abc import Iterator
from typing import Any

import hypothesis
import jsonschema_rs
import pytest
import requests
import schemathesis
from schemathesis import GenerationMode

EXAMPLES = int(os.environ.get("FERRITE_OPENAPI_EXAMPLES", "10"))
TIMEOUT = 60
OPERATIONS = ["get", "batch-get", "scan", "scan-all", "put", "delete", "apply", "commit", "token", "outcome"]
OPERATIONS += ["end-run", "await-lock", "timestamp", "stale-snapshot", "watch"]
# What the data can make of a well-formed request, such as a timestamp that was never issued.
OUTCOMES = {"check_failed", "conflict", "too_old", "refused"}
# A schema cannot express a token's checksum, or the range of a number in a string.
BEYOND_SCHEMAS = ("a whole token", "a whole stale snapshot", "a signed 64-bit integer")


class Server:
    """A throwaway database, and its description."""

    def __init__(self, entry: str, keyspace: str | None) -> None:
        self.url = f"http://{entry}/kv/v1"
        self.query = {"timeout_ms": TIMEOUT * 1000, "keyspace": keyspace}
        self.session = requests.Session()
        self.session.trust_env = False
        description = self.session.get(f"{self.url}/openapi.yaml", timeout=TIMEOUT).text
        self.schema = schemathesis.openapi.from_file(description)

    def post(self, operation: str, body: Any) -> requests.Response:
        """Returns before the body has arrived, because that of a watch never ends."""
        url, headers = f"{self.url}/{operation}", {"Content-Type": "application/json"}
        data = body if isinstance(body, bytes | Iterator) else json.dumps(body)
        return self.session.post(url, data, params=self.query, headers=headers, stream=True, timeout=TIMEOUT)

    def call(self, operation: str, body: Any) -> Any:
        """Returns a response after checking its form."""
        response = self.post(operation, body)
        self.schema[f"/{operation}"]["POST"].validate_response(response)
        return response.json()

    def events(self, response: requests.Response) -> Iterator[Any]:
        """Yields the data of a stream's events after checking their form."""
        assert response.headers["Content-Type"] == "text/event-stream"
        for line in response.iter_lines(chunk_size=None):
            field, _, value = line.decode().partition(": ")
            if field == "event":
                reference = "#/components/schemas/" + {"changes": "ChangeBatch", "page": "Page", "error": "Error"}[value]
            elif field == "data":
                data = json.loads(value)
                jsonschema_rs.validate({"$ref": reference, "components": self.schema.raw_schema["components"]}, data)
                yield data


@pytest.fixture(scope="module", params=["v1", "v2"])
def server(request: pytest.FixtureRequest) -> Iterator[Server]:
    command = [os.environ["FERRITE"], "playground", "--throwaway", "--json", "--api-version", request.param]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            yield Server(json.loads(process.stdout.readline())["entry"], "DEFAULT" if request.param == "v2" else None)
        finally:
            process.terminate()
    assert process.returncode == 0


def test_the_description_is_valid(server: Server) -> None:
    server.schema.validate()
    assert list(server.schema) == [f"/{name}" for name in OPERATIONS]


def schemas(node: Any, name: str = "") -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields each object of the description with its name."""
    if isinstance(node, dict):
        yield name, node
        for key, child in node.items():
            yield from schemas(child, key)
    elif isinstance(node, list):
        for child in node:
            yield from schemas(child, name)


def test_wide_integers_have_a_format(server: Server) -> None:
    """Generated clients in Go and Java have only 32 bits for any other."""
    integers = [(name, schema) for name, schema in schemas(server.schema.raw_schema) if schema.get("type") == "integer"]
    wide = [(name, schema) for name, schema in integers if schema.get("maximum", 2**63) >= 2**31]
    assert {name for name, schema in wide if schema.get("format") != "int64"} == {"index"}


@pytest.mark.parametrize("mode", list(GenerationMode), ids=lambda mode: mode.value)
@pytest.mark.parametrize("name", OPERATIONS)
def test_drawn_requests(server: Server, name: str, mode: GenerationMode) -> None:
    operation = server.schema[f"/{name}"]["POST"]

    # Only the body is drawn. Another keyspace would not exist, and a short timeout would pass by chance.
    @hypothesis.given(operation.as_strategy(mode, query={"keyspace": "DEFAULT", "timeout_ms": 1}, headers={"Last-Event-ID": "1"}))
    @hypothesis.settings(
        max_examples=EXAMPLES,
        derandomize=True,
        database=None,
        deadline=None,
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    def check(case: schemathesis.Case) -> None:
        if name == "await-lock" and mode == GenerationMode.POSITIVE:
            # An earlier example may have got the lock's turn.
            case.body["wait_ms"] %= 100
        with server.post(name, case.body) as response:
            if name in {"watch", "scan-all"} and response.ok:
                error = next(server.events(response)).get("error")
            else:
                operation.validate_response(response)
                error = response.json().get("error")
        if mode == GenerationMode.NEGATIVE:
            assert error and error["code"] in {"invalid", "too_large"} and error["field"], (case.body, error)
        elif error:
            assert error["code"] in OUTCOMES or any(text in error["message"] for text in BEYOND_SCHEMAS), case.body

    check()


def test_responses_that_drawn_requests_rarely_get(server: Server) -> None:
    key = {"hex": b"rare/\xff".hex()}
    before = server.call("put", {"key": key, "value": "1", "ttl_ms": 600_000})["commit_ts"]
    assert server.call("get", {"key": key})["entry"]["expires_at_ms"]
    assert server.call("scan", server.call("scan", {"prefix": "rare/", "limit": 1})["next"])["next"] is None
    pages = server.events(server.post("scan-all", {"prefix": "rare/"}))
    assert [entry["key"] for page in pages for entry in page["entries"]] == [key]
    stale = {"stale_snapshot": server.call("stale-snapshot", {"prefix": "rare/"})["stale_snapshot"]}
    assert server.call("scan", server.call("scan", {"prefix": "rare/", "limit": 1, **stale})["next"])["next"] is None
    foreign = "1." + stale["stale_snapshot"].partition(".")[2]
    assert server.call("get", {"key": key, "stale_snapshot": foreign})["error"]["code"] == "refused"
    assert server.call("apply", {"checks": [{"key": key, "exists": False}]})["error"]["current"]["value"] == "1"
    commit = {"ts": before, "reads": [{"key": key}], "mutations": [{"op": "add", "key": key, "amount": 1}]}
    with server.post("watch", {"prefix": "rare/", "snapshot": True, "old_values": True}) as response:
        changes = (change for batch in server.events(response) for change in batch["changes"])
        assert next(changes)["value_ts"] == before
        assert server.call("commit", commit)["counters"] == ["2"]
        assert next(changes)["old_value"] == "1"
    assert server.call("commit", commit)["error"]["key"] == key
    token = server.call("token", {"key": key})
    deleted = server.call("delete", {"key": key, **token})
    assert server.call("outcome", token)["commit_ts"] == deleted["commit_ts"]
    assert server.call("put", iter([b" " * (21 << 20)]))["error"]["code"] == "too_large"
