"""The web application of blocking.py. It uses the database before gunicorn forks its workers."""

from collections.abc import Callable

import ferrite_client


def create(endpoint: str) -> Callable[..., list[bytes]]:
    db = ferrite_client.open(endpoint, deadline=60)
    db.put("requests", "0")

    def application(_: object, start_response: Callable[..., object]) -> list[bytes]:
        applied = db.apply([], [ferrite_client.Mutation.add("requests", 1)])
        start_response("200 OK", [])
        return [b"%d" % applied.counters[0]]

    return application
