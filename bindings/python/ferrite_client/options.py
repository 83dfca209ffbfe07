"""The options of clients, transactions and watches. The library validates their text form."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any, Literal, TypedDict

from .codec import seconds

type Endpoints = str | os.PathLike[str] | Iterable[str]

#: Selects the replicas that serve a snapshot's reads. ``replica`` (follower read) is as fresh as ``leader``, but adds a round
#: trip to the leader. ``stale`` reads any replica up to its resolved timestamp, for snapshots a few seconds old.
type ReadFrom = Literal["leader", "replica", "stale"]

_DURATIONS = {"deadline", "lock_wait", "progress_interval", "ttl", "wait"}


class ClientOptions(TypedDict, total=False):
    """Options of a client; missing or None values select the default."""

    #: Seconds that each call may take, 5 if not given.
    deadline: float | None
    #: A keyspace of API V2 by its name.
    keyspace: str | None
    #: A keyspace of API V2 by its id.
    keyspace_id: int | None
    #: False gives transactions snapshot isolation by default, which is all that TiKV has.
    serializable: bool | None
    batch_commands: bool | None
    connections: int | None
    retry_undetermined: bool | None
    answer_bytes_max: int | None
    #: The trusted CA for TLS: PEM text, or the path of a PEM file that is reloaded when it changes.
    ca: str | None
    #: The client certificate, in the same form as ``ca``.
    cert: str | None
    #: The client's private key, in the same form as ``ca``.
    key: str | None


class TransactionOptions(TypedDict, total=False):
    """Options of a transaction; missing or None values select the default."""

    #: Locks keys when they are written or read for update.
    pessimistic: bool | None
    #: Commits only if all that the transaction has read is unchanged. This is the default.
    serializable: bool | None
    #: Seconds to wait for a lock. 0 fails at once, and the default is to wait until the deadline.
    lock_wait: float | None
    #: Seconds that each call may take. In a run, no attempt starts after this time instead, 30 by default.
    deadline: float | None
    async_commit: bool | None
    one_phase: bool | None
    causal: bool | None


class RunOptions(TransactionOptions, total=False):
    """Options of :meth:`Database.run`."""

    #: After this many conflicts, 3 by default, an attempt first locks the keys of the earlier ones.
    lock_after: int | Literal["never"] | None


class WatchOptions(TypedDict, total=False):
    """Options of a watch; missing or None values select the default."""

    #: Delivers the changes after this checkpoint or timestamp. The default is now.
    after: str | int | None
    #: First delivers the values at the start, as puts.
    snapshot: bool | None
    #: Includes the previous value of a transactional key.
    old_values: bool | None
    #: After this many seconds without a change, 5 by default, an empty batch reports a newer checkpoint.
    progress_interval: float | None
    #: The memory for undelivered changes, 64 MiB by default.
    buffer_bytes_max: int | None
    #: Delivers a transaction that exceeds the buffer in several batches, instead of failing.
    split_transactions: bool | None
    #: Continues if a range deletion has erased changes that the watch had not received, instead of failing.
    skip_erased: bool | None
    #: Watches a TiKV cluster, whose feed can omit changes.
    accept_omissions: bool | None
    #: Identifies the watch on the dashboard.
    name: str | None


def as_text(options: Mapping[str, Any], known: type | None = None) -> str:
    """Encodes options for the library. Raises TypeError for a name that the TypedDict ``known`` lacks."""
    if known is not None and (unknown := options.keys() - vars(known)["__optional_keys__"]):
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
    return ",".join(f"{name.replace('_', '-')}={_text(name, value)}" for name, value in options.items() if value is not None)


def connection(endpoints: Endpoints, options: Mapping[str, Any]) -> tuple[str, str]:
    """Returns the arguments of a connection, with absolute paths. A daemon changes its directory before they are read again."""
    options = dict(options)
    addresses = os.fspath(endpoints) if isinstance(endpoints, str | os.PathLike) else ",".join(endpoints)
    if addresses.endswith(".profile"):
        addresses = os.path.abspath(addresses)
    for name in "ca", "cert", "key":
        # Anything but an existing file may be the text of a key, which the library must recognize to keep it out of errors.
        if (source := options.get(name)) and os.path.exists(source):
            options[name] = os.path.abspath(source)
    return addresses, as_text(options, ClientOptions)


def _text(name: str, value: float | timedelta | str) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if name not in _DURATIONS or isinstance(value, str):
        return str(value)
    return "no" if name == "lock_wait" and seconds(value) <= 0 else f"{round(seconds(value) * 1000)}ms"
