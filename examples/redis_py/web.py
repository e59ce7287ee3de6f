# web.py
# $ uvicorn web:app
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request
from kvstore.redis.asyncio import Redis


@asynccontextmanager
async def lifespan(app):
    async with Redis.from_url("redis://a:6379,b:6379,c:6379/0?discover=true") as redis:
        yield {"redis": redis}


app = FastAPI(lifespan=lifespan)


@app.post("/visits")
async def visit(request: Request) -> int:
    return await request.state.redis.incr("visits")
