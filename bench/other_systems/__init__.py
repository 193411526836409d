"""MapReduce, the task pool, the parameter server and logistic regression."""
