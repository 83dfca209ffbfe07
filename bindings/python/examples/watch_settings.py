"""Prints the settings, changes them, and prints the changes as the watch reports them: `watch_settings.py [ENDPOINTS]`."""

import asyncio
import sys

from ferrite_client import Mutation, TxnClient


async def main(endpoints: str) -> None:
    txns = await TxnClient.connect(endpoints, deadline=20.0)
    with await txns.watch(prefix=b"settings/", snapshot=True) as watch:
        applied = await txns.apply([], [Mutation.put(b"settings/color", b"blue"), Mutation.delete(b"settings/size")])
        commit_ts = applied.commit_ts or 0

        async for batch in watch:
            for change in batch.changes:
                print(change.key.decode(), f"= {change.value.decode()}" if change.kind == "put" else "was deleted")
            # A service would store the checkpoint, and resume with `after=checkpoint`.
            if batch.checkpoint >= commit_ts:
                break


asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:2379"))
