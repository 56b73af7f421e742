"""shop.py takes orders, and leaves their receipts to the worker."""

import os

import psycopg
from fastapi import FastAPI, HTTPException

import nefia

app = FastAPI()
queue = nefia.AsyncClient()


@app.get("/health")
async def health() -> str:
    return "ok"


@app.post("/orders")
async def place_order(item: str) -> dict[str, int]:
    try:
        async with await psycopg.AsyncConnection.connect(os.environ["DATABASE_URL"]) as database:
            insert = "INSERT INTO orders (item) VALUES (%s) RETURNING id"
            rows = await database.execute(insert, [item])
            [(number,)] = await rows.fetchall()
    except psycopg.OperationalError as error:
        raise HTTPException(503, "The database is down.") from error
    await queue.push({"order": number}, queue="receipts")
    return {"order": number}
