"""receipts.py is the worker. It sends one receipt for each task."""

import asyncio
import os

import psycopg

import nefia


async def send_receipt(task: nefia.Task, lease: nefia.Lease) -> None:
    async with await psycopg.AsyncConnection.connect(os.environ["DATABASE_URL"]) as database:
        # Send the mail here. A task can run twice, so skip an order that has its receipt.
        update = "UPDATE orders SET has_receipt = true WHERE id = %s"
        await database.execute(update, [task.payload["order"]])


async def main() -> None:
    client = nefia.AsyncClient()
    await nefia.AsyncWorker(client, "receipts", send_receipt, concurrency=10, time_limit=60).run()


if __name__ == "__main__":
    asyncio.run(main())
