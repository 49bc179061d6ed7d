"""An agent that plays an environment of OpenEnv (`pip install openenv`), which runs as a server of its own.

    openenv init echo
    cd echo && uvicorn server.app:app --port 8000

    fairlead train grpo model.path=MODEL data.path=tasks.jsonl grpo.agent=examples/agent_with_openenv.py:solve \\
        grpo.agent_concurrency=1

A row of tasks.jsonl is {"url": "http://127.0.0.1:8000", "seed": 1}. Set `agent_concurrency` to the number of sessions
that the server allows, which is `max_concurrent_envs` in its app.py.
"""

import json
from typing import Any

from openai import AsyncOpenAI
from openenv.core import GenericEnvClient

MAX_STEPS = 2


async def solve(row: dict[str, Any], base_url: str, api_key: str) -> float:
    async with GenericEnvClient(row["url"]) as environment, AsyncOpenAI(base_url=base_url, api_key=api_key) as client:
        result = await environment.reset(seed=row["seed"])
        messages: list[Any] = []
        score = 0.0
        for _ in range(MAX_STEPS):
            messages.append({"role": "user", "content": json.dumps(result.observation)})
            completion = await client.chat.completions.create(model="policy", messages=messages, max_tokens=16)
            reply = completion.choices[0].message
            messages.append(reply)

            result = await environment.step({"message": reply.content})
            score += result.reward or 0.0
            if result.done:
                break
        return score
