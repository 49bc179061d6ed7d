"""Episodes of several turns: the policy calls tools or talks to an environment, which replies between its turns."""
