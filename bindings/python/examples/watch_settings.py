"""Prints the settings, changes them, and prints the changes as the watch reports them: `watch_settings.py [ENDPOINTS]`."""

import asyncio
import sys

import ferrite_client
from ferrite_client import Mutation


async def main(endpoints: str) -> None:
    async with ferrite_client.aio.open(endpoints, text=True, deadline=20.0) as db, db.watch("settings/", snapshot=True) as watch:
        applied = await db.apply([], [Mutation.put("settings/color", "blue"), Mutation.delete("settings/size")])
        commit_ts = applied.commit_ts or 0

        async for batch in watch:
            for change in batch.changes:
                print(change.key, f"= {change.value}" if change.kind == "put" else "was deleted")
            # A service would store the checkpoint, and resume with `after=checkpoint`.
            if batch.checkpoint_ts >= commit_ts:
                break


asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:2379"))
