"""The OpenAI API, as `fairlead serve` and the endpoint of agents speak it."""
