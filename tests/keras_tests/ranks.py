"""The cases of test_keras.py. All named ones run in one start of the ranks, since a framework takes long to import."""

# ruff: noqa: E402
import faulthandler
import os
import sys
import time
import traceback
import warnings
from importlib.machinery import PathFinder
from pathlib import Path
from unittest import mock


class OnlyTheBackend(PathFinder):
    """Hides the other frameworks, as an installation without them does."""

    @classmethod
    def find_spec(cls, name, path=None, target=None):
        hidden = {"tensorflow", "jax", "torch", "sklearn", "pandas", "matplotlib"} - {os.environ["KERAS_BACKEND"]}
        return None if name in hidden else super().find_spec(name, path, target)


sys.meta_path[sys.meta_path.index(PathFinder)] = OnlyTheBackend
sys.path.append(str(Path(__file__).parents[1]))

import keras
import numpy as np
import pytest
from keras import layers, optimizers
from numpy.testing import assert_allclose, assert_array_equal
from support.links import link, pretend_rate

import pycoll
from pycoll import DistributedOptimizer
from pycoll.keras import SyncCallback
from pycoll.keras.optimizer import wrapper_of
from pycoll.training.gradients.auto import auto_codec

comm = pycoll.init()
BACKEND, RANK, SIZE, FOLDER = keras.backend.backend(), comm.rank, comm.size, Path(sys.argv[1])
STEPS, BATCH = 6, 8
SAMPLE = Path(__file__).parents[1] / "released" / "keras-1" / "int4.weights.h5"
TOKENS = np.random.default_rng(0).integers(0, 200, (STEPS, SIZE, BATCH, 6))
TARGETS = np.sin(TOKENS[..., :1] / 30).astype("f4")


def model_of(optimizer, seed=RANK, *, vocabulary=200, more=(), **options):
    keras.utils.set_random_seed(seed)
    first = [keras.Input((6,), dtype="int32"), layers.Embedding(vocabulary, 8), layers.Flatten()]
    model = keras.Sequential([*first, layers.Dense(32, "tanh"), *more, layers.Dense(1)])
    model.compile(optimizer, "mse", **options)
    return model


def fit(model, epochs=2, *, whole=False, steps=STEPS, vocabulary=200, **options):
    x, y = (each[:steps] if whole else each[:steps, RANK] for each in (TOKENS % vocabulary, TARGETS))
    batch = BATCH * (SIZE if whole else 1)
    return model.fit(x.reshape(-1, 6), y.reshape(-1, 1), batch, epochs, shuffle=False, verbose=0, **options).history


def flat(model):
    """Its weights, which must be the same on all ranks."""
    weights = np.concatenate([each.ravel() for each in model.get_weights()])
    assert (comm.allgather(weights).reshape(SIZE, -1) == weights).all(), "the ranks' weights differ"
    return weights


def sent(model):
    return wrapper_of(model.optimizer).replicas.comm.stats()["wire_bytes"]


def sgd(**options):
    return optimizers.SGD(0.05, momentum=0.9, **options)


def one_line_equals_one_process():
    model, alone = model_of(DistributedOptimizer(sgd())), model_of(sgd(), 0)
    fit(model), fit(alone, whole=True)
    assert_allclose(flat(model), flat(alone), atol=2e-6)


def clipping_and_accumulation_equal_one_process():
    """The reference has the gradient of a short table dense, since TensorFlow clips repeated rows one by one."""

    def made(wrap, seed):
        model = model_of(
            wrap(sgd(global_clipnorm=0.3, gradient_accumulation_steps=4)), seed, vocabulary=5, steps_per_execution=2
        )
        if wrap is not DistributedOptimizer and BACKEND == "tensorflow":
            apply, tf = model.optimizer.apply, sys.modules["tensorflow"]
            model.optimizer.apply = lambda grads, variables: apply([tf.convert_to_tensor(g) for g in grads], variables)
        return model

    model, alone = made(DistributedOptimizer, RANK), made(lambda x: x, 0)
    fit(model, vocabulary=5, callbacks=[SyncCallback()]), fit(alone, whole=True, vocabulary=5)
    assert_allclose(flat(model), flat(alone), atol=2e-6)


def the_callback_makes_ranks_decide_alike():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        optimizer = DistributedOptimizer(optimizers.Adam(0.03))
        model = model_of(optimizer, more=[layers.BatchNormalization()], jit_compile=BACKEND != "torch")
        schedule = keras.callbacks.ReduceLROnPlateau(patience=1, min_delta=10)
        callbacks = [SyncCallback(), schedule, keras.callbacks.EarlyStopping(patience=2, min_delta=10)]
        history = fit(model, 9, callbacks=callbacks, validation_data=(TOKENS[0, RANK], TARGETS[0, RANK]))
    assert any("jit_compile=False" in str(each.message) for each in caught) == (BACKEND == "tensorflow")
    assert comm.allgather_object(history) == [history] * SIZE and len(history["loss"]) == 3
    whole = model.evaluate(TOKENS[0].reshape(-1, 6), TARGETS[0].reshape(-1, 1), verbose=0)
    assert_allclose(history["val_loss"][-1], whole, rtol=1e-4)
    assert flat(model).size


def an_overflow_on_one_rank_skips_the_step_on_all():
    keras.config.set_dtype_policy("mixed_float16")
    try:
        for how in ({}, {"codec": "int8"}, {"error_reset": True}):
            model = model_of(optimizer := DistributedOptimizer(sgd(), **how))
            model.compile(optimizer, "mse")  # Each time, Keras puts a new LossScaleOptimizer around it.
            y = TARGETS[:, RANK].copy()
            y[2] += 6e4 * (RANK == 1)
            model.optimizer.initial_scale = 128.0
            model.fit(TOKENS[:, RANK].reshape(-1, 6), y.reshape(-1, 1), BATCH, shuffle=False, verbose=0)
            assert np.isfinite(flat(model)).all()
            assert (int(model.optimizer.iterations), float(model.optimizer.dynamic_scale)) == (STEPS - 1, 64)
    finally:
        keras.config.set_dtype_policy("float32")


def codecs_send_less_and_keep_the_loss():
    def trained(**how):
        keras.utils.set_random_seed(0)
        model = keras.Sequential([layers.Dense(128, "tanh"), layers.Dense(128, "tanh"), layers.Dense(1)])
        model.compile(DistributedOptimizer(optimizers.SGD(0.02), **how), "mse")
        x = np.random.default_rng(RANK).normal(size=(96 * 16, 16)).astype("f4")
        loss = model.fit(x, np.sin(x[:, :1]), 16, 2, verbose=0, callbacks=[SyncCallback()]).history["loss"][-1]
        return loss, sent(model), flat(model), wrapper_of(model.optimizer).replicas.mean

    dense, dense_bytes, *_ = trained()
    pretend_rate(1e4).start()  # This link is slow enough for error reset.
    auto_codec.probe = lambda *_: link(1e4)  # Real probes would seem to cost no time there, and would keep sending.
    for how, share in (
        ({"codec": "int4"}, 0.25),
        ({"error_reset": True}, 0.1),
        ({"codec": "auto"}, 0.25),
        ({"codec": "auto", "error_reset": True}, 0.1),
    ):
        loss, nbytes, _, mean = trained(**how)
        assert loss < 1.1 * dense and nbytes < share * SIZE / 2 * dense_bytes, (how, loss / dense, nbytes / dense_bytes)
        assert mean.resets == ("error_reset" in how), how


def long_tensors_have_their_own_residuals():
    def made(optimizer, seed):
        keras.utils.set_random_seed(seed)
        return model_of(optimizer, seed, vocabulary=5, more=[layers.Dense(512, "tanh"), layers.Dense(512, "tanh")])

    model, alone = made(DistributedOptimizer(optimizers.SGD(0.01), codec="int8"), RANK), made(optimizers.SGD(0.01), 0)
    before = flat(alone)
    fit(model, 1, vocabulary=5), fit(alone, 1, whole=True, vocabulary=5)
    # int8 is off by at most 1/254 of a block's largest number, and a residual holds back only one step's error.
    assert abs(flat(model) - flat(alone)).max() < abs(flat(alone) - before).max() / 50
    views = wrapper_of(model.optimizer).replicas.mean.store.views
    assert [view.residual.any() for view in views if view.residual.size == 512 * 512] == [True]


def a_resumed_run_has_the_same_bits():
    """With a codec, rank 0's file is enough. Under error reset, each rank has its own optimizer state."""
    for how, owner in (({"codec": "int4"}, 0), ({"error_reset": True}, RANK)):

        def made(seed, how=how):
            model = model_of(DistributedOptimizer(sgd(gradient_accumulation_steps=4), **how), seed)
            model.optimizer.build(model.trainable_variables)
            return model

        path, whole = FOLDER / f"{owner}-{next(iter(how))}.keras", made(0)
        save = keras.callbacks.LambdaCallback(
            on_epoch_end=lambda i, _, m=whole, p=path, o=owner: i or o != RANK or m.save(p)
        )
        fit(whole, callbacks=[SyncCallback(), save])
        comm.barrier()
        resumed = made(7)
        resumed.load_weights(path)
        fit(resumed, initial_epoch=1, callbacks=[SyncCallback()])
        assert_array_equal(flat(resumed), flat(whole))
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "Skipping")
        plain = keras.saving.load_model(path)
    assert type(plain.optimizer) is type(sgd()) and not wrapper_of(plain.optimizer)
    assert int(plain.optimizer.variables[0]) == STEPS


def auto_resumes_the_error_reset_of_a_checkpoint():
    def made(seed, **how):
        model = model_of(DistributedOptimizer(sgd(), codec="auto", **how), seed)
        model.optimizer.build(model.trainable_variables)
        return model

    path, whole, resumed = FOLDER / f"{RANK}-auto.weights.h5", made(0, error_reset=True), made(7)
    with mock.patch.object(auto_codec, "choose", return_value=auto_codec.CHOICES[3]) as choose:
        save = keras.callbacks.LambdaCallback(on_epoch_end=lambda i, _: i or whole.save_weights(path))
        fit(whole, callbacks=[SyncCallback(), save])
        with mock.patch.object(auto_codec.log, "warning") as warning:
            resumed.load_weights(path)
            fit(resumed, initial_epoch=1, callbacks=[SyncCallback()])
    assert choose.call_args.args[2].allows_error_reset
    assert ["the checkpoint" in call.args[-1] for call in warning.call_args_list] == [True] * (RANK == 0)
    assert_array_equal(flat(resumed), flat(whole))


def write_sample(path):
    """A new version of the checkpoint's entry gets a sample of its own."""
    model = model_of(DistributedOptimizer(sgd(), codec="int4"))
    fit(model, 1, callbacks=[SyncCallback()])
    if RANK == 0:
        model.save_weights(path)


def the_stored_sample_loads():
    model = model_of(DistributedOptimizer(sgd(), codec="int4"))
    model.optimizer.build(model.trainable_variables)
    model.load_weights(SAMPLE)
    mean = wrapper_of(model.optimizer).replicas.mean
    residual = mean.store.save("residuals")[1]
    assert mean.store.step == STEPS and residual.shape == (48, 32) and residual.any()


def an_unbuilt_model_starts_from_rank_0():
    """TensorFlow makes its weights while it traces the first step. Only the callback knows of frozen ones."""

    def made(seed, optimizer, is_trainable):
        keras.utils.set_random_seed(seed)
        model = keras.Sequential([layers.Dense(8, "tanh", trainable=is_trainable), layers.Dense(1)])
        model.compile(optimizer, "mse")
        return model

    fit(model := made(RANK, DistributedOptimizer(sgd()), True), 1, vocabulary=3)
    fit(alone := made(0, sgd(), True), 1, whole=True, vocabulary=3)
    assert_allclose(flat(model), flat(alone), atol=2e-6)
    fit(model := made(RANK, DistributedOptimizer(sgd()), False), 1, callbacks=[SyncCallback()])
    keras.utils.set_random_seed(0)
    assert_array_equal(model.get_weights()[0], layers.Dense(8).kernel_initializer((6, 8)))


def residuals_of_other_variables_are_dropped():
    model = model_of(sgd())
    model.layers[0].trainable = False
    model.compile(DistributedOptimizer(optimizers.SGD(0.01), codec="int4"), "mse")
    with pytest.warns(Warning) as caught:
        model.load_weights(SAMPLE)
        fit(model, 1)
    assert any("residuals of other trainable variables" in str(each.message) for each in caught)
    assert flat(model).size


def a_loop_of_ones_own():
    """Rank 1 alone uses the last variable, where the loop is not compiled."""
    for is_compiled in (False, True)[: 1 + (BACKEND != "torch")]:
        w, extra = keras.Variable(np.full(3, RANK + 1.0, "f4")), keras.Variable(np.zeros(2, "f4"))
        optimizer = DistributedOptimizer(optimizers.SGD(0.5))
        optimizer.build([w, extra])
        has_extra = is_compiled or RANK == 1

        def step(w=w, extra=extra, optimizer=optimizer, has_extra=has_extra):
            if BACKEND == "tensorflow":
                with sys.modules["tensorflow"].GradientTape() as tape:
                    loss = keras.ops.sum(w * RANK) + (keras.ops.sum(extra) if has_extra else 0)
                return optimizer.apply(tape.gradient(loss, [w, extra]), [w, extra])
            return optimizer.apply([keras.ops.ones(3) * RANK, keras.ops.ones(2) if has_extra else None], [w, extra])

        if BACKEND == "jax" and is_compiled:
            state = [each.value for each in optimizer.variables]
            gradients = [keras.ops.ones(3) * RANK, keras.ops.ones(2)]
            (w, extra), _ = sys.modules["jax"].jit(optimizer.stateless_apply)(state, gradients, [w.value, extra.value])
        else:
            (sys.modules["tensorflow"].function(lambda: step()) if is_compiled else step)()
        assert_allclose(keras.ops.convert_to_numpy(w), 1 - 0.5 * (SIZE - 1) / 2)
        assert_allclose(keras.ops.convert_to_numpy(extra), -0.5 if is_compiled else -0.5 / SIZE)


def wrong_uses_are_refused():
    with pytest.raises(pycoll.InvalidArgument, match=r"wanted DistributedOptimizer\(LossScaleOptimizer"):
        optimizers.LossScaleOptimizer(DistributedOptimizer(sgd()))
    with pytest.raises(pycoll.InvalidArgument, match="distributed already"):
        DistributedOptimizer(DistributedOptimizer(sgd()))
    with pytest.raises(pycoll.InvalidArgument, match="got on_failure with a Keras optimizer"):
        DistributedOptimizer(sgd(), on_failure="continue")
    with pytest.raises(pycoll.MismatchError, match="codec is"):
        DistributedOptimizer(sgd(), codec="int8" if RANK else None)
    with pytest.raises(pycoll.MismatchError, match="gradient_accumulation_steps is"):
        DistributedOptimizer(sgd(gradient_accumulation_steps=2 + RANK))
    with pytest.raises(pycoll.MismatchError, match="initial_scale is"):
        DistributedOptimizer(optimizers.LossScaleOptimizer(sgd(), initial_scale=2.0 + RANK))
    with pytest.raises(pycoll.InvalidArgument, match="plain optimizer"):
        fit(model_of(sgd()), callbacks=[SyncCallback()])
    model = model_of(DistributedOptimizer(sgd()), vocabulary=200 + RANK)
    with pytest.raises(pycoll.MismatchError, match="variable 0"):
        model.optimizer.build(model.trainable_variables)
    with mock.patch.object(keras, "__version__", "3.9.2"), pytest.raises(pycoll.Error, match=r"needs Keras 3\.10"):
        DistributedOptimizer(sgd())
    assert BACKEND == "torch" or "torch" not in sys.modules


def unequal_numbers_of_batches_need_the_callback():
    with pytest.raises(Exception, match="without SyncCallback, all need the same number of batches"):
        fit(model_of(DistributedOptimizer(sgd())), steps=STEPS - (RANK == 1))
    for how in ({"codec": "int8"}, {"error_reset": True}):
        model = model_of(DistributedOptimizer(sgd(use_ema=True), **how))
        swap = keras.callbacks.SwapEMAWeights(swap_on_epoch=True)
        record = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_, model=model: flat(model))
        fit(model, steps=STEPS - 2 * (RANK == 0), callbacks=[SyncCallback(), swap, record])
        assert int(model.optimizer.iterations) == 2 * STEPS and np.isfinite(flat(model)).all()


def two_optimizers_finish_an_epoch_with_the_others():
    """A step subtracts the mean of its batch from one weight, and twice that from the other."""

    class Pair(keras.Model):
        def __init__(self):
            super().__init__()
            self.pair = [self.add_weight(shape=(), initializer="zeros") for _ in range(2)]
            self.rules = [DistributedOptimizer(optimizers.SGD(rate)) for rate in (1.0, 2.0)]
            self.built = True

        def train_step(self, x):
            for rule, weight in zip(self.rules, self.pair, strict=True):
                rule.apply([keras.ops.mean(x)], [weight])
            return {"loss": keras.ops.mean(x)}

    if BACKEND != "jax":  # Its steps are stateless.
        (model := Pair()).compile(jit_compile=False)
        shares = [np.arange(1.0, 4 + 4 * rank, dtype="f4")[:, None] for rank in range(SIZE)]
        model.fit(shares[RANK], batch_size=2, shuffle=False, verbose=0, callbacks=[SyncCallback()])
        total = sum(np.concatenate([x[at : at + 2] for x in shares]).mean() for at in range(0, len(shares[-1]), 2))
        assert_allclose(flat(model), [-total, -2 * total], rtol=1e-6)


def any_rank_can_stop_training():
    def stop(*_, **__):
        model.stop_training = RANK == 1

    for hook, epochs, steps in (("on_train_batch_end", 1, range(1, STEPS + 1)), ("on_epoch_end", 1, [STEPS])):
        model = model_of(DistributedOptimizer(sgd()))
        stopping = [keras.callbacks.LambdaCallback(**{hook: stop})] * (RANK == 1)
        history = fit(model, 3, callbacks=[SyncCallback(), *stopping])
        assert len(history["loss"]) == epochs and int(model.optimizer.iterations) in steps and flat(model).size
    model = model_of(DistributedOptimizer(sgd(), error_reset=True))
    fit(model, 3, callbacks=[SyncCallback(), keras.callbacks.LambdaCallback(on_train_batch_end=stop)])
    assert len(fit(model, 2, callbacks=[SyncCallback()])["loss"]) == 2


def rank_0_alone_resumes():
    path = FOLDER / "earlier.keras"
    for is_wrapped_first in (False, True):
        model = model_of(DistributedOptimizer(sgd()) if is_wrapped_first else sgd())
        if RANK == 0 and is_wrapped_first:
            model.optimizer.build(model.trainable_variables)
            model.load_weights(path)
        elif RANK == 0:
            fit(model, 1, whole=True)
            model.save(path)
            model = keras.saving.load_model(path)
        if not is_wrapped_first:
            DistributedOptimizer(model.optimizer)
        fit(model, 1, callbacks=[SyncCallback()])
        fit(alone := keras.saving.load_model(path), 1, whole=True)
        assert_allclose(flat(model), flat(alone), atol=2e-6)
    with pytest.raises(pycoll.MismatchError, match=r"initial_epoch=comm.broadcast_object\(epoch\)"):
        fit(model, initial_epoch=int(RANK == 0), callbacks=[SyncCallback()])


def each_folder_gets_one_writer():
    """A path that leads to another folder on each rank stands for the local disks of hosts."""
    (own := FOLDER / f"disk{RANK}").mkdir()
    os.chdir(own)
    names = {"shared": FOLDER / "shared.csv", "own": own / "own.csv", "local": "/proc/self/cwd/local.csv"}
    loggers = [keras.callbacks.CSVLogger(name, append=True) for name in names.values()]
    with mock.patch("os.path.realpath", str):
        fit(model_of(DistributedOptimizer(sgd())), callbacks=[SyncCallback(), *loggers])
    assert [len(Path(name).read_text().splitlines()) for name in names.values()] == [3, 3, 3]
    assert not list(FOLDER.rglob(".pycoll*"))


def equal_validation_data_count_once():
    model = model_of(DistributedOptimizer(sgd()), metrics=[keras.metrics.FalsePositives(0.0, name="count")])
    x, y = TOKENS[0, 0], 0 * TARGETS[0, 0]
    model.layers[-1].bias.assign([9.0])
    assert model.evaluate(x, y, verbose=0, callbacks=[SyncCallback()])[1] == BATCH
    assert model.evaluate(TOKENS[0, RANK], y, verbose=0, callbacks=[SyncCallback()])[1] == BATCH * SIZE
    assert RANK or model.evaluate(x, y, verbose=0)[1] == BATCH


def one_rank_can_evaluate_alone():
    model, (x, y) = model_of(DistributedOptimizer(sgd())), (TOKENS[0, RANK], TARGETS[0, RANK])
    fit(model, 1, callbacks=(callbacks := [SyncCallback()]))
    own = model.evaluate(x, y, verbose=0)
    for ranks in ([0], range(SIZE)):
        if RANK in ranks:
            with mock.patch("pycoll.keras.replicas._EVALUATION_TIMEOUT", 0.5), pytest.warns(match="a rank's own"):
                assert model.evaluate(x, y, verbose=0, callbacks=callbacks) == own
        comm.barrier()
        fit(model_of(DistributedOptimizer(sgd())), 1) if ranks == [0] else fit(model, 1, callbacks=callbacks)
    flat(model)


def only_metrics_that_add_are_summed():
    class Count(keras.metrics.Metric):
        def __init__(self):
            super().__init__()
            self.value = self.add_variable((), "zeros")

        def update_state(self, y, _, sample_weight=None):
            self.value.assign(self.value + keras.ops.sum(keras.ops.ones_like(y)))

        def result(self):
            return keras.ops.convert_to_tensor(self.value)

    class Largest(Count):
        def update_state(self, y, _, sample_weight=None):
            self.value.assign(keras.ops.maximum(self.result(), keras.ops.max(y)))

    def history(metric):
        model = model_of(DistributedOptimizer(sgd()), metrics=[metric])
        return model.fit(TOKENS[0, 0], np.full((BATCH, 1), RANK, "f4"), verbose=0, callbacks=[SyncCallback()]).history

    assert history(Count())["count"] == [BATCH * SIZE]
    with pytest.raises(pycoll.InvalidArgument, match="the metric largest does not add up"):
        history(Largest())


def what_differs_is_reported_by_name():
    def refused(words, model, *more):
        with pytest.raises(pycoll.Error, match=words):
            fit(model, 1, callbacks=[SyncCallback(), *more])

    model = model_of(DistributedOptimizer(sgd()))
    vars(model)["extras"] = {"buckets": layers.Discretization([float(RANK)], name="buckets")}
    refused("adapted buckets to different data", model)
    vars(model)["extras"] = {"critic": [critic := sgd()]}
    fit(model, 1, callbacks=[SyncCallback()])  # It is not used.
    step = keras.callbacks.LambdaCallback(on_train_batch_end=lambda *_, **__: critic._iterations.assign_add(1))
    refused(r"model\.extras\.critic\.0 is a plain", model, step)
    model.compile(DistributedOptimizer(sgd()), keras.losses.MeanSquaredError(reduction="sum"))
    refused("reduction='sum'", model)
    if BACKEND == "tensorflow":
        norm = layers.BatchNormalization(synchronized=True, name="norm")
        refused("norm has synchronized", model_of(DistributedOptimizer(sgd()), more=[norm]))


def the_inner_optimizer_of_mixed_precision_still_averages():
    keras.config.set_dtype_policy("mixed_float16")
    try:
        model = model_of(optimizer := DistributedOptimizer(optimizers.SGD(1.0)))
    finally:
        keras.config.set_dtype_policy("float32")
    optimizer.build(variables := model.trainable_variables)
    before = flat(model)
    optimizer.apply([keras.ops.ones(each.shape) * RANK for each in variables], variables)
    assert_allclose(before - flat(model), (SIZE - 1) / 2, atol=1e-6)


def the_replica_check_names_the_tensor():
    def train(model, factor):
        def edit(epoch, _):
            if epoch == 5 and RANK == SIZE - 1:
                model.weights[-2].assign(model.weights[-2] * factor)

        fit(model, 6, callbacks=[keras.callbacks.LambdaCallback(on_epoch_begin=edit)])

    train(model := model_of(DistributedOptimizer(sgd())), 1 + 3e-7)
    assert flat(model).size
    model = model_of(DistributedOptimizer(sgd()))
    with pytest.raises(Exception, match=f"diverged: '{model.weights[-2].path}' on rank {SIZE - 1}"):
        train(model, 1.01)


def a_dead_rank_is_named():
    """It comes last."""
    fit(trained := model_of(DistributedOptimizer(sgd())), 1)
    die = keras.callbacks.LambdaCallback(on_epoch_begin=lambda epoch, _: epoch and RANK == 1 and os._exit(0))
    with pytest.raises(Exception, match=r"DistributedOptimizer: rank \d was .*rank 1 on host .* exited or was killed"):
        fit(model_of(DistributedOptimizer(sgd())), callbacks=[die])
    with pytest.warns(match="a rank's own metrics: .*rank 1 on host .* exited or was killed"):
        trained.evaluate(TOKENS[0, RANK], TARGETS[0, RANK], verbose=0, callbacks=[SyncCallback()])


if __name__ == "__main__":
    for name in sys.argv[2:]:
        print(f"rank {RANK} at {time.process_time():.0f} s: {name}", flush=True)
        faulthandler.dump_traceback_later(comm.timeout * 1.5, exit=True)
        try:
            globals()[name]()
        except BaseException:
            (FOLDER / f"{name}.{RANK}").write_text(traceback.format_exc())
