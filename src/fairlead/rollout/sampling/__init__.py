"""Decodes tokens with the trained model itself. `rollout.engines.native` is the sampler that is built on it."""
