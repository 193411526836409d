"""Error feedback: the state that compression carries from step to step, and its checkpoints."""
