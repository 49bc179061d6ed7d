"""What the training loop needs besides its algorithm: the plan, the evaluation, callbacks and ways to stop."""
