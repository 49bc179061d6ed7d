"""An agent that is written with the OpenAI Agents SDK (`pip install openai-agents`).

    fairlead train grpo model.path=MODEL data.path=tasks.jsonl grpo.agent=examples/agent_with_sdk.py:solve

A row of tasks.jsonl is {"item": "nuts", "stock": {"bolts": 12, "nuts": 57}}.
"""

from typing import Any

from agents import Agent, AgentsException, OpenAIProvider, RunConfig, Runner, function_tool
from openai import AsyncOpenAI


async def solve(row: dict[str, Any], base_url: str, api_key: str) -> float:
    @function_tool
    def count(item: str) -> str:
        """Count an item."""
        return str(row["stock"].get(item, "There is no such item."))

    async with AsyncOpenAI(base_url=base_url, api_key=api_key) as client:
        clerk = Agent(name="clerk", tools=[count])
        config = RunConfig(model_provider=OpenAIProvider(openai_client=client))
        try:
            result = await Runner.run(clerk, f"How many {row['item']} are in stock?", max_turns=4, run_config=config)
        except AgentsException:  # The model has used too many turns, or has called a tool that does not exist.
            return 0.0

    words = result.final_output.replace(".", " ").split()
    return float(str(row["stock"][row["item"]]) in words)
