"""Episodes that the user's own agent plays, by calling the policy through an OpenAI-compatible endpoint."""
