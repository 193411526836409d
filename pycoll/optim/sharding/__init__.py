"""The parts of ShardedOptimizer. FSDP2 and the parameter server use some of them too."""
