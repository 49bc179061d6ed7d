"""Adapts the learning rate so that a run moves its policy by about `optim.kl_budget`.

`probe` measures the movement, and `source` passes it to the `KLController`. `offline` and `online` decide how often
that happens and which bounds the rate has. None of them ends a run.
"""
