"""Data-parallel Keras 3, on TensorFlow, JAX and torch. See docs/reference/keras.md.

model.compile(optimizer=pycoll.DistributedOptimizer(keras.optimizers.Adam()), loss="mse")
model.fit(x[comm.rank :: comm.size], y[comm.rank :: comm.size], callbacks=[pycoll.keras.SyncCallback()])
"""

from .callback import SyncCallback

__all__ = ["SyncCallback"]
