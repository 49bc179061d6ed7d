"""One agent per framework, with the framework's defaults. They run in the environment of `make test-envs`.

As a program, `framework_agents.py FRAMEWORK URL KEY` plays one episode and prints its score.
"""

import asyncio
import inspect
import sys
from typing import Literal

from pydantic import BaseModel


class Stock(BaseModel):
    count: Literal[1, 2, 3]
    is_enough: bool


def count(item: Literal["nuts", "bolts"]) -> int:
    """Count an item."""
    return len(item)


async def with_agents_sdk(row, base_url, api_key):
    from agents import Agent, OpenAIProvider, RunConfig, Runner, function_tool

    config = RunConfig(model_provider=OpenAIProvider(base_url=base_url, api_key=api_key))
    clerk = Agent(name="clerk", instructions="Be brief.", tools=[function_tool(count)], output_type=Stock)
    whole = await Runner.run(clerk, f"How many {row['item']}?", max_turns=20, run_config=config)

    streamed = Runner.run_streamed(clerk, "And screws?", max_turns=20, run_config=config)
    assert [event async for event in streamed.stream_events()]
    return whole.final_output.count + streamed.final_output.count


def with_langchain(row, base_url, api_key):
    from langchain.agents import create_agent
    from langchain_openai import ChatOpenAI

    model = ChatOpenAI(model="policy", base_url=base_url, api_key=api_key)
    question = {"role": "user", "content": f"How many {row['item']}?"}
    result = create_agent(model, [count], response_format=Stock).invoke({"messages": [question]})
    return result["structured_response"].count + model.with_structured_output(Stock).invoke("And screws?").count


async def with_pydantic_ai(row, base_url, api_key):
    from pydantic_ai import Agent, NativeOutput
    from pydantic_ai.models.openai import OpenAIResponsesModel
    from pydantic_ai.providers.openai import OpenAIProvider

    model = OpenAIResponsesModel("policy", provider=OpenAIProvider(base_url=base_url, api_key=api_key))
    called = await Agent(model, tools=[count], output_type=Stock).run(f"How many {row['item']}?")
    native = await Agent(model, output_type=NativeOutput(Stock)).run("And screws?")
    return called.output.count + native.output.count


def with_smolagents(row, base_url, api_key):
    from smolagents import OpenAIServerModel, ToolCallingAgent

    agent = ToolCallingAgent([], OpenAIServerModel("policy", api_base=base_url, api_key=api_key), verbosity_level=-1)
    answer = agent.run(f"How many {row['item']}?")
    assert not any(getattr(step, "error", None) for step in agent.memory.steps)
    return len(str(answer))


if __name__ == "__main__":
    framework, url, key = sys.argv[1:]
    score = globals()[f"with_{framework}"]({"item": "nuts"}, url, key)
    print(asyncio.run(score) if inspect.isawaitable(score) else score)
