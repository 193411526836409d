"""MapReduce, the task pool and the parameter server."""
