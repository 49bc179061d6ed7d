"""The alarm rules, which detect common failures from a run's metrics and rollouts while it trains."""
