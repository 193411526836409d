# One command to do each thing. Everything lives in the checkout: .venv (Open MPI), .venv-mpich (MPICH), build/, out/.
# No active virtual environment is needed, and none is touched. A second call of any target does no set-up again.
SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DELETE_ON_ERROR:
.DEFAULT_GOAL := help

PYTHON ?= $(shell for python in python3 python3.14 python3.13 python3.12 python3.11 python3.10; do \
  $$python -c 'import sys; sys.exit(sys.version_info < (3, 10))' 2>/dev/null && { command -v $$python; break; }; done)
JOBS ?= $(shell nproc 2>/dev/null || echo 2)
WERROR ?= $(if $(CI),ON,OFF)
PYTEST_ARGS ?=
# Only the build reads it, and ranks would warn of an unknown setting.
PYCOLL_CUDA ?= AUTO
unexport PYCOLL_CUDA

# cmake is taken from PyPI where the machine has none, or one too old.
CMAKE_IS_THERE := $(shell cmake --version 2>/dev/null | awk 'NR == 1 {split($$3, v, "."); print (v[1] > 3 || v[2] >= 22) ? "yes" : ""}')
CMAKE := $(if $(CMAKE_IS_THERE),cmake,.venv/bin/cmake)
CTEST := $(if $(CMAKE_IS_THERE),ctest,../../.venv/bin/ctest)

# An editable installation finds what is in a Python file at once, but must be told of new ones.
SOURCES := $(shell find csrc cmake pycoll _pycoll_torch _pycoll_jax -type f -not -name '*.py' -not -name '*.pyc' 2>/dev/null) \
  CMakeLists.txt pyproject.toml build/modules
PIP = $(1)/bin/python -m pip --disable-pip-version-check --quiet
# Modules are compiled when they are first imported: most never are, and all of them would take a minute.
INSTALL = $(PIP) install --no-compile
unexport PYTHONDONTWRITEBYTECODE
# Three files at a time, since tests also wait. In the order of tests/conftest.py: long files first.
PYTEST = $(1)/bin/pytest tests -n 3 --dist loadfile --no-loadscope-reorder --durations=30
OPENMPI := .venv/.stamps
MPICH := .venv-mpich/.stamps
MAKEFLAGS += --no-print-directory
# pip keeps one processor busy at most, so it runs beside the compiler: $(call side_by_side,STAMPS OF PIP,OTHER TARGETS).
# A pipe keeps both within reach of Ctrl-C.
side_by_side = $(MAKE) -s $(1) >&2 | $(MAKE) -s $(2)
# $(call step,NAME,TITLE,COMMAND) shows a long command's progress. Its output goes to build/NAME.log, and is shown if it fails.
step = mkdir -p build; echo "$(2) ..."; { $(3); } 2>&1 | tee build/$(1).log | { SECONDS=0 next=20 count=; \
  while read -rt 5 line || (($$? > 128)); do \
    if [[ $$line =~ ^\[([0-9]+)/([0-9]+)\] ]]; then count="$${BASH_REMATCH[1]} of $${BASH_REMATCH[2]} done, "; fi; \
    if ((SECONDS >= next)); then echo "  $(2): $$count$$SECONDS s"; next=$$((SECONDS + 20)); fi; \
  done; } || { cat build/$(1).log; exit 1; }

.PHONY: help demo demo-build check test test-build extended-test slow-test release-checks message-programs campaigns cpp-test arm-test stand-in cupy device-differential mutations py-test mpich-test mpi-test slurm-test pythons-test tcp-test faults simulate model-check simgrid wheel-test wheels site torch-suite released-test differential apps-test ignite-suite optimizers-test keras-test bench bench-apps bench-peers bench-codec bench-accuracy bench-language bench-training bench-hosts bench-federated bench-mapreduce bench-pool bench-trace gpu gpu-package lint format asan tsan docs clean distclean

help: ## this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "make %-11s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

# The first result comes before torch is installed, which may take longer than all the rest.
demo: demo-build ## ring, tree and codecs beside mpi4py; torch's calls beside Gloo; training on real digits; out/*.png
	@echo
	@.venv/bin/pycoll run -q --launcher mpi -n 2 examples/compare_mpi.py
	@$(MAKE) -s $(OPENMPI)/demo
	@GLOO_SOCKET_IFNAME=lo .venv/bin/pycoll run -q --bind none -n 2 examples/compare_gloo.py
	@echo
	@.venv/bin/pycoll run -q -n 2 examples/train_digits.py --brief --epochs 10 --plot out/demo.png
	@.venv/bin/pycoll run -q -n 2 examples/train_digits.py --brief --epochs 10 --plot out/codecs.png \
	  --codec auto,int8,elias:2,topk:0.05 --error-reset

# nvcc takes most of a build's time, and the demo runs no kernel. So it builds them only beside a GPU, on request, or
# where another target has built them or is about to.
WANTS_KERNELS := $(wildcard /dev/nvidiactl /dev/dxg $(OPENMPI)/build)$(filter-out AUTO,$(PYCOLL_CUDA))$(filter-out demo demo-build,$(MAKECMDGOALS))
demo-build: $(OPENMPI)/$(if $(WANTS_KERNELS),build,build-without-cuda)

# For every day. A commit is compared with the last one of BASE, or with itself where there is no such branch.
BASE ?= main
CHANGED = $(shell { git diff --name-only --diff-filter=d $(BASE) -- 2>/dev/null || git diff --name-only --diff-filter=d HEAD --; \
  git ls-files -o --exclude-standard; } | sort -u)
CHANGED_PYTHON = $(filter %.py %.pyi,$(CHANGED))
CHANGED_CXX = $(filter %.h %.cc %.cu,$(CHANGED))
check: build/core $(OPENMPI)/build $(OPENMPI)/demo $(OPENMPI)/test $(OPENMPI)/lint stand-in ## in two minutes: a test a subject, linters on what changed
	$(call cpp_tests,cpp,,PYCOLL_TEST_QUICK=1,-j $(JOBS))
	$(if $(CHANGED_PYTHON),.venv/bin/ruff check $(CHANGED_PYTHON) && .venv/bin/ruff format --check $(CHANGED_PYTHON))
	$(if $(CHANGED_CXX),.venv/bin/clang-format --dry-run -Werror $(CHANGED_CXX))
	$(if $(filter pycoll/%,$(CHANGED)),.venv/bin/mypy pycoll)
	.venv/bin/python tools/check_layers.py
	.venv/bin/python tools/check_words.py
	.venv/bin/python tools/check_python_layers.py
	PYCOLL_TEST_QUICK=1 $(call PYTEST,.venv) -m quick $(PYTEST_ARGS)

# Tests that need one of these are skipped without it.
OPTIONAL_PACKAGES ?= frameworks viewers proxy cupy
TEST_PACKAGES := $(addprefix $(OPENMPI)/,demo test $(OPTIONAL_PACKAGES)) $(MPICH)/setup
PY_TEST_NEEDS := $(TEST_PACKAGES) stand-in
# MORE_PACKAGES names further stamps that pip is to make meanwhile.
test-build: $(OPENMPI)/setup
	+$(call side_by_side,$(TEST_PACKAGES) $(MORE_PACKAGES),cpp-test ONLY_BUILD=1)
	$(MAKE) stand-in

# What ranks do in shared memory does not depend on who started them, but for the starting itself; nor does Python.
UNDER_MPICH := -k "bootstrap or not (shm or optim or advise or choices or instructions or memory or overlap or \
  federated or gossip or server or mapreduce or device or cuda or nccl)"

# The tests under MPICH mostly wait, so one process runs them beside the others. A pipe keeps both within reach of Ctrl-C.
define python_tests
	trap 'echo "Under MPICH:"; cat build/mpich-test.log' EXIT; \
	.venv-mpich/bin/pytest tests -m "$(if $(1),$(1) and )mpi" $(UNDER_MPICH) $(PYTEST_ARGS) >build/mpich-test.log 2>&1 \
	  | $(call PYTEST,.venv) -m "$(1)" $(PYTEST_ARGS)
endef
MARKERS := not slow and not extended
# These take almost half of the C++ tests' time.
EXTENDED_CPP := ^test_(many_ranks|far_tcp|redial|sparse_link|device_compressed|selection)$$
test extended-test slow-test: export PYCOLL_TEST_QUICK ?= 1
test: test-build ## C++ and Python tests: the core in depth, under both Open MPI and MPICH, and each other system briefly
	$(call run_ctest,cpp,,-j $(JOBS) $(if $(MARKERS),-E '$(EXTENDED_CPP)'))
	$(call python_tests,$(MARKERS))

extended-test: test-build ## the part of slow-test that CI runs: the other systems in depth, and a few slow tests
	$(call run_ctest,cpp,,-j $(JOBS) -R '$(EXTENDED_CPP)')
	$(call python_tests,extended and not campaign)

slow-test: test-build ## all that test leaves out, except campaigns: other systems, sweeps, tutorials, frameworks, whole trainings
	$(call run_ctest,cpp,,-j $(JOBS) -R '$(EXTENDED_CPP)')
	$(call python_tests,(slow or extended) and not campaign)

release-checks: ## the whole of each stage that .ci/run shortens, and the random programs of messages; root
	$(MAKE) slow-test
	$(MAKE) keras-test PYCOLL_TEST_QUICK=1
	$(MAKE) released-test
	$(MAKE) asan tsan
	$(MAKE) message-programs
	$(MAKE) slurm-test

message-programs: $(OPENMPI)/build $(OPENMPI)/test ## 2,000 random programs of messages, none of which may stall; root
	cd tests && ../.venv/bin/python -m message_programs

campaigns: ## every test, with more seeds, ranks and sizes, and the long experiments
	PYCOLL_TEST_QUICK=0 $(MAKE) test MARKERS=
	$(MAKE) asan

# The HTTP proxy that federations are tested with. Where it cannot be had, those tests are skipped.
$(OPENMPI)/proxy: | $(OPENMPI)/setup
	if command -v tinyproxy || { timeout 120 tools/fetch_packages.sh .venv/tinyproxy tinyproxy-bin && install .venv/tinyproxy/usr/bin/tinyproxy .venv/bin; }; then touch $@; \
	  else echo "no tinyproxy: its tests are skipped"; fi

# _cuda once more, linked to a CUDA runtime that needs no GPU. Without nvcc there is none, and its tests are skipped.
stand-in: $(OPENMPI)/build ## what the tests of CUDA run on where there is no GPU
	test ! -e build/openmpi/libpycoll_cuda_kernels.a || $(CMAKE) --build build/openmpi -j $(JOBS) --target cuda_module

# In a folder of its own, since pycoll and other tests behave differently where CuPy can be imported.
cupy: $(OPENMPI)/cupy ## the real CuPy, for tests on the CUDA mock
$(OPENMPI)/cupy: requirements/cupy.txt | $(OPENMPI)/setup
	rm -rf .venv/cupy
	if $(call INSTALL,.venv) --no-deps --only-binary :all: --target .venv/cupy -r $<; then touch $@; \
	  else echo "$<: not installed, its tests are skipped"; fi

DEVICE_DIFFERENTIAL ?=
device-differential: $(addprefix $(OPENMPI)/,demo test cupy) stand-in ## 5,000 random programs on host arrays, and on torch's and CuPy's on the CUDA mock
	cd tests && ../.venv/bin/python -m device_differential $(DEVICE_DIFFERENTIAL)

# Which test misses each wait and event of the code for CUDA; for developers.
mutations: $(OPENMPI)/build $(OPENMPI)/test stand-in ## what the tests of CUDA find if it is taken away; ONLY="staging lead" for some
	mkdir -p out
	.venv/bin/python tests/cuda_stand_in/mutations.py $(ONLY) | tee out/mutations.txt

py-test: $(PY_TEST_NEEDS)
	$(call PYTEST,.venv) $(PYTEST_ARGS)

mpich-test: $(OPENMPI)/build $(OPENMPI)/test ## the tests that start ranks by MPI or send over it, under MPICH
	$(call PYTEST,.venv-mpich) -m mpi $(UNDER_MPICH) $(PYTEST_ARGS)

# pycoll's MPI modules are linked to no MPI, so these environments share the one build. Their Python is conda-forge's,
# because MVAPICH needs a newer OpenSSL than the system's Python may have loaded.
MPIS := $(patsubst requirements/mpis/%.txt,.venv-mpis/%/pycoll.stamp,$(wildcard requirements/mpis/*.txt))
INTEL_MPI := impi-rt==2021.19.0
.venv-mpis/%/pycoll.stamp: requirements/mpis/%.txt | $(OPENMPI)/setup
	@command -v micromamba >/dev/null || { echo "make mpi-test needs micromamba in PATH" >&2; exit 1; }
	rm -rf $(@D)
	micromamba create -qy -p "$(CURDIR)/$(@D)" --override-channels -c conda-forge -f $< \
	  python=$$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_python_version())')
	$(if $(filter intel,$*),$(call INSTALL,$(@D)) --no-deps --root-user-action ignore $(INTEL_MPI))
	$(call layer_on_venv,$(@D))
	touch $@

mpi-test: $(MPIS) $(OPENMPI)/build $(OPENMPI)/test ## Open MPI 4 and 5, MPICH 4 and 5, MVAPICH, Intel MPI, and beside PETSc; needs micromamba
	.venv/bin/pytest tests/other_mpis.py $(PYTEST_ARGS)

slurm-test: $(addprefix $(OPENMPI)/,build demo test slurm) ## sbatch, salloc and srun on a real Slurm of two nodes; root, Debian or Ubuntu
	.venv/bin/pytest tests/slurm/check_slurm.py $(PYTEST_ARGS)

$(OPENMPI)/slurm: | $(OPENMPI)/setup
	tools/fetch_packages.sh .venv/slurm slurmctld slurmd slurm-client slurm-wlm-basic-plugins libpmix2
	touch $@

PARTS ?=
pythons-test: ## Python 3.10 with the oldest dependencies, 3.14 with a new GCC, and clang with uv; needs micromamba; PARTS="oldest" for one
	PYTEST_ARGS="$(PYTEST_ARGS)" tools/test_pythons.sh $(PARTS)

# Which transport is chosen is not asked there. SECURE=1 runs this, and `make faults`, with encryption.
ENCRYPTED = $(if $(SECURE),PYCOLL_SECURE=1 PYCOLL_SECRET=of-the-tests-alone)
tcp-test: $(OPENMPI)/build $(OPENMPI)/demo $(OPENMPI)/test ## collectives, codecs, optimizers, torch's backend and systems, with TCP between all ranks
	$(ENCRYPTED) PYCOLL_TEST_OVER=tcp $(call PYTEST,.venv) $(PYTEST_ARGS) -k "test_collectives.py or test_compressed or test_optim or \
	  test_torch_backend or test_torch_group or test_torch_training or test_sharded or test_local or test_federated or \
	  test_gossip or test_parameter_server or test_server or test_pool or test_mapreduce or test_failures"

# ---- C++ tests, plain and under sanitizers: $(call cpp_tests,NAME,SANITIZERS,ENVIRONMENT,WHICH,TARGETS)
define configure
	$(CMAKE) -S . -B build/$(1) -G Ninja -DCMAKE_MAKE_PROGRAM="$(CURDIR)/.venv/bin/ninja" -DPYCOLL_TESTS=ON \
	  -DPYCOLL_PYTHON=OFF -DPYCOLL_MPI=OFF -DPYCOLL_CUDA=OFF -DPYCOLL_WERROR=$(if $(2),ON,$(WERROR)) -DPYCOLL_SANITIZE="$(2)" \
	  $(if $(filter arm,$(1)),--toolchain cmake/aarch64-linux-gnu.cmake --no-warn-unused-cli) \
	  $(if $(filter thread,$(2)),-DCMAKE_CXX_FLAGS="-Wno-tsan -Wno-unknown-warning-option") >build/$(1).log \
	  || { cat build/$(1).log; rm -f build/$(1)/CMakeCache.txt; exit 1; }
endef
run_ctest = cd build/$(1) && $(2) $(CTEST) --output-on-failure --no-tests=error $(3)
define cpp_tests
	$(configure)
	$(CMAKE) --build build/$(1) -j $(JOBS) $(5:%=--target %)
	$(if $(ONLY_BUILD),,$(call run_ctest,$(1),$(3),$(4)))
endef

# libpycoll is compiled once: the Python modules are linked to the one that the C++ tests test.
build/core: $(OPENMPI)/setup $(filter csrc/% cmake/% CMakeLists.txt,$(SOURCES)) | build
	@$(call configure,cpp)
	@$(call step,core,Compiling the C++ core,$(CMAKE) --build build/cpp -j $(JOBS) --target pycoll)
	@touch $@

cpp-test: build/core ## the C++ tests
	$(call cpp_tests,cpp,,,-j $(JOBS))

# test_selection would take minutes here, for algorithms that the other tests run too.
# ASAN_TESTS names some of the programs of tests/cpp/CMakeLists.txt; by default all run.
# UNSANITIZED names tests that both sanitizers leave out, with | between them.
UNSANITIZED ?= none
asan: $(OPENMPI)/setup | build ## the C++ tests under the address and undefined-behaviour sanitizers
	$(call cpp_tests,asan,address$(comma)undefined,PYCOLL_TEST_QUICK=1 \
	  ASAN_OPTIONS=detect_stack_use_after_return=1 UBSAN_OPTIONS=halt_on_error=1:print_stacktrace=1,-j $(JOBS) -E "^test_(selection|$(UNSANITIZED))$$" \
	  $(if $(ASAN_TESTS),-L "$(subst $() ,|,$(ASAN_TESTS))"),$(ASAN_TESTS))

# Only the tests that have threads. Without address randomization: the thread sanitizer of older compilers cannot map its
# shadow on some kernels otherwise.
tsan: $(OPENMPI)/setup | build ## the C++ tests under the thread sanitizer
	$(call cpp_tests,tsan,thread,PYCOLL_TEST_QUICK=1 TSAN_OPTIONS=halt_on_error=1:second_deadlock_stack=1 $(NO_ASLR),-L thread_tests -E "^test_($(UNSANITIZED))$$",thread_tests)
NO_ASLR := $(shell setarch -R true 2>/dev/null && echo setarch -R)
comma := ,

# All of the core is compiled, and its arithmetic is run. qemu-user keeps the host's memory order, so tests of threads and
# shared memory would show nothing new.
ARM_MISSING := $(strip $(foreach tool,aarch64-linux-gnu-g++ qemu-aarch64,$(if $(shell command -v $(tool)),,$(tool))))
arm-test: $(if $(ARM_MISSING),,$(OPENMPI)/setup) | build ## kernels and codecs for 64-bit Arm, cross-compiled and run by qemu-user
ifeq ($(ARM_MISSING),)
	$(call cpp_tests,arm,,PYCOLL_TEST_QUICK=1,-j $(JOBS) -L kernel_tests,kernel_tests)
else
	@echo "arm-test is skipped: PATH has no $(subst $() , and no ,$(ARM_MISSING)) (Debian: apt-get install g++-aarch64-linux-gnu qemu-user)."
endif

# ---- The rest
torch-suite: $(OPENMPI)/build $(OPENMPI)/demo ## PyTorch's own distributed tests over pycoll, and over Gloo
	mkdir -p out
	.venv/bin/python tests/torch_suite.py --json out/torch-suite.json

RELEASED ?=
# Tests of old releases dial made-up hosts. Root can keep them in a network that has nothing but loopback.
LOOPBACK_ONLY = $(if $(shell unshare --net ip link set lo up 2>/dev/null && echo yes),unshare --net sh -c 'ip link set lo up && exec "$$@"' -)
released-test: $(PY_TEST_NEEDS) ## each release's own examples, snippets and tests against this build; RELEASED="--help" says what it takes
	cd tests && $(LOOPBACK_ONLY) ../.venv/bin/python -m released_programs $(RELEASED)

DIFFERENTIAL ?=
differential: $(OPENMPI)/build $(OPENMPI)/test ## 30,000 random torch.distributed programs over pycoll and Gloo
	cd tests && OMP_NUM_THREADS=1 $(LOOPBACK_ONLY) ../.venv/bin/python -m differential $(DIFFERENTIAL)

APPS ?=
apps-test: $(OPENMPI)/build .venv-apps/.stamps/setup .venv-oldest-torch/.stamps/setup ## unchanged scripts of Trainer, DeepSpeed, Ray and others, over Gloo and with pycoll in its place
	cd tests && ../.venv-apps/bin/python -m applications --oldest ../.venv-oldest-torch/bin/python $(APPS)
	$(if $(APPS),,$(MAKE) ignite-suite)

IGNITE ?=
ignite-suite: $(addprefix $(OPENMPI)/,build demo test frameworks) build/applications/ignite/.stamp ## PyTorch-Ignite's own distributed tests, over Gloo and with pycoll in its place; part of apps-test
	cd tests && $(LOOPBACK_ONLY) ../.venv/bin/python -m applications.ignite_suite $(IGNITE)

build/applications/ignite/.stamp: requirements/ignite.txt | $(OPENMPI)/setup
	rm -rf $(@D)
	$(call PIP,.venv) download --no-deps -d $(@D) -r $<
	tar -xzf $(@D)/*.tar.gz -C $(@D) --strip-components=1
	touch $@

optimizers-test: $(OPENMPI)/build .venv-optimizers/.stamps/setup ## every optimizer of timm and pytorch-optimizer through every wrapper; 3 minutes
	.venv/bin/pycoll run -q -n 2 .venv-optimizers/bin/python tests/other_optimizers.py

# PYCOLL_TEST_QUICK=1 runs a part of the tests, and no benchmark.
keras-test: $(OPENMPI)/build .venv-keras/.stamps/oldest ## Keras on TensorFlow, JAX and torch, and JAX's own collectives: tests, then benchmarks, which need root
	$(LOOPBACK_ONLY) .venv-keras/bin/python -m pytest tests/keras_tests/check_keras.py tests/jax_tests/test_jax_keras.py $(PYTEST_ARGS)
ifneq ($(PYCOLL_TEST_QUICK),1)
	.venv-keras/bin/python bench/keras_steps.py --json out/keras-steps.json
	.venv-keras/bin/python bench/jax_collectives.py --json out/jax-collectives.json
endif

.venv-keras/.stamps/oldest: .venv-keras/.stamps/setup
	$(call INSTALL,.venv-keras) --no-deps --upgrade --target .venv-keras/oldest keras==3.10.0
	touch $@

# conda-forge has a build for CPUs, while PyPI's brings several GB of CUDA libraries.
OLDEST_TORCH := 2.8.0
.venv-oldest-torch/.stamps/setup: | $(OPENMPI)/frameworks
	rm -rf .venv-oldest-torch
ifneq ($(shell command -v micromamba),)
	micromamba create -qy -p "$(CURDIR)/.venv-oldest-torch" --override-channels -c conda-forge 'pytorch=$(OLDEST_TORCH)=cpu_generic*' \
	  python=$$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_python_version())')
else
	.venv/bin/python -m venv .venv-oldest-torch
	$(call INSTALL,.venv-oldest-torch) torch==$(OLDEST_TORCH)
endif
	$(call layer_on_venv,.venv-oldest-torch)
	mkdir -p $(@D) && touch $@

bench: $(OPENMPI)/build $(OPENMPI)/demo $(MPICH)/setup ## every call in ordinary use, beside mpi4py and Gloo; 8 minutes; out/ordinary.json and .png
	.venv/bin/python bench/ordinary.py --plot out/ordinary.png

BENCH_APPS ?=
bench-apps: $(OPENMPI)/build $(OPENMPI)/demo $(OPENMPI)/frameworks ## whole workloads beside Gloo and two bounds; 22 minutes; out/apps.json and .png
	.venv/bin/python bench/apps.py --plot out/apps.png $(BENCH_APPS)

bench-peers: $(OPENMPI)/build $(OPENMPI)/demo ## repeated calls beside tuned peers, 2 and 4 ranks: the table, out/peers/*.json, plots
	.venv/bin/python bench/peers.py

bench-codec: $(OPENMPI)/build $(OPENMPI)/demo ## codecs beside memory bandwidth and torch; allreduce with each of them
	mkdir -p out
	.venv/bin/python bench/codec.py --elements 10M,100M --pages huge --json out/codec.json
	.venv/bin/python bench/codec_topk.py --json out/codec-topk.json
	.venv/bin/pycoll run -n 2 bench/compressed.py --elements 10M --json out/compressed.json

bench-accuracy: $(OPENMPI)/build $(OPENMPI)/demo ## seconds to 97 % test accuracy over slow links, beside DDP on Gloo; root, an hour
	mkdir -p out
	.venv/bin/python bench/time_to_accuracy.py --json out/accuracy.json --plot out/accuracy.png

bench-language: $(OPENMPI)/build $(OPENMPI)/demo ## a small GPT's loss against bytes and seconds, beside DDP on Gloo; root, an hour
	.venv/bin/python bench/language_model.py --json out/language-model.json --plots out

bench-training: $(OPENMPI)/build $(OPENMPI)/demo $(OPENMPI)/frameworks ## error reset and SparseLoCo on twelve tasks, beside three baselines; root, an hour
	.venv/bin/python bench/training_suite.py --json out/training-suite.json

bench-hosts: $(OPENMPI)/build $(OPENMPI)/demo $(MPICH)/setup ## allreduce between hosts beside Open MPI and MPICH; root
	mkdir -p out
	.venv/bin/python bench/hosts.py --mpi .venv --mpi .venv-mpich --json out/hosts.json

bench-federated: $(OPENMPI)/build $(OPENMPI)/demo .venv-flower/.stamps/setup ## deployed rounds and Fashion-MNIST beside Flower; root, half an hour
	mkdir -p out
	.venv/bin/python bench/federated_rounds.py --json out/federated-rounds.json
	.venv/bin/python bench/federated_accuracy.py --json out/federated-accuracy.json --plot out/federated-accuracy.png

bench-mapreduce: $(OPENMPI)/build $(OPENMPI)/test .venv-spark/.stamps/setup ## word count and index of 2 GiB beside PySpark; Java, half an hour
	mkdir -p out
	.venv/bin/python bench/mapreduce.py --spark .venv-spark/bin/python --json out/mapreduce.json

bench-pool: $(OPENMPI)/build ## tiny tasks a second by TaskPool, beside mpi4py.futures
	mkdir -p out
	.venv/bin/pycoll run --launcher mpi -n 3 bench/task_pool.py --json out/task-pool.json

bench-trace: $(OPENMPI)/build $(OPENMPI)/torch ## what events and pycoll top cost, clocks, 500 culprits; root, 20 minutes
	.venv/bin/pycoll run -q -n 2 bench/trace_cost.py --json out/trace-cost.json
	.venv/bin/pycoll run -q -n 16 bench/top_cost.py --json out/top-cost.json
	.venv/bin/python bench/clocks.py --json out/clocks.json
	.venv/bin/python bench/culprits.py --json out/culprits.json

# It needs none of the environments above: an image with nvcc and Python is enough.
GPU_SECONDS ?=
GPU_OPTIONS ?=
gpu: ## on a machine with a GPU: build, tests, speeds beside targets and peers, in 8 minutes on 16 cores; bench/results/DATE-gpu.md
	"$(PYTHON)" bench/gpu $(GPU_SECONDS:%=--seconds %) $(GPU_OPTIONS)

GPU_PACKAGE ?=
gpu-package: ## the same for a machine without a network: out/pycoll-gpu.tar.xz; GPU_PACKAGE="--help" says what it takes
	PYTHONPATH=bench:tests "$(PYTHON)" -m gpu.package out/pycoll-gpu.tar.xz $(GPU_PACKAGE)

.venv-spark/.stamps/setup .venv-flower/.stamps/setup: .venv-%/.stamps/setup: requirements/%.txt
	test -x .venv-$*/bin/python || "$(PYTHON)" -m venv .venv-$*
	$(call INSTALL,.venv-$*) -r $<
	mkdir -p $(@D) && touch $@

SIMULATE ?=
simulate: build/core ## failure detection on a virtual clock: 10,000 seeds, 1,024 ranks, planted mistakes; or SIMULATE="--help"
	$(CMAKE) --build build/cpp -j $(JOBS) --target simulate
	build/cpp/tests/cpp/simulate $(SIMULATE)
	$(if $(SIMULATE),,build/cpp/tests/cpp/simulate --first 3 --seeds 1 --ranks 1024)
	$(if $(SIMULATE),,.venv/bin/python tests/cpp/simulation/mutations.py)

model-check: ## how ranks agree on who goes on, by Spin
	tools/model_check.sh

SIMGRID_PYTHON ?= /usr/bin/python3
simgrid: $(OPENMPI)/build $(OPENMPI)/torch ## the predictions of pycoll advise beside SimGrid at 1,024 ranks; needs Debian's python3-simgrid
	.venv/bin/python bench/predictions_simgrid.py --python "$(SIMGRID_PYTHON)" --json out/predictions-simgrid.json

FAULTS ?= --transport shm network 2x4-tcp 2x4-mpi
faults: $(OPENMPI)/build $(OPENMPI)/test ## a thousand faults in ranks, 200 between hosts and 160 on two hosts of four ranks, drawn by a seed; FAULTS="--help" says what it takes
	cd tests && $(ENCRYPTED) OMP_NUM_THREADS=1 ../.venv/bin/python -m faults $(FAULTS)

# These modules only have to be right, and compile in half the time without optimization.
wheel-test: build/core site ## a newcomer installs a wheel in a fresh environment, and follows README and the first tutorial
	rm -rf build/wheel
	$(call PIP,.venv) wheel . --no-deps --no-build-isolation -w build/wheel -C build-dir=build/plain \
	  -C cmake.define.PYCOLL_CORE="$(CURDIR)/build/cpp/libpycoll.so" -C cmake.define.PYCOLL_CUDA=OFF -C cmake.define.CMAKE_CXX_FLAGS_RELEASE=-O0
	cd tests && ../.venv/bin/python -m newcomer ../build/wheel

wheels: $(OPENMPI)/wheels ## dist/: the sdist, and a tried manylinux wheel for each Python that is here; PYTHONS="..." names them
	.venv/bin/python tools/wheels/build.py $(PYTHONS)

site: $(OPENMPI)/build $(OPENMPI)/demo $(OPENMPI)/site ## the documentation as a site, in out/site
	.venv/bin/python tools/build_site.py

CXX_FILES = $(shell git ls-files -co --exclude-standard '*.h' '*.cc' '*.cu')
lint: $(OPENMPI)/build $(OPENMPI)/test $(OPENMPI)/lint ## formatting, ruff, mypy, include rules, stubs, links of docs/
	.venv/bin/ruff check .
	.venv/bin/ruff format --check .
	.venv/bin/clang-format --dry-run -Werror $(CXX_FILES)
	.venv/bin/mypy pycoll
	.venv/bin/python tools/check_layers.py
	.venv/bin/python tools/check_words.py
	.venv/bin/python tools/check_python_layers.py
	.venv/bin/python tools/check_stubs.py
	.venv/bin/python tools/check_links.py

format: $(OPENMPI)/lint ## rewrite the sources as the linters want them
	.venv/bin/ruff check --fix-only --quiet . ; .venv/bin/ruff format .
	.venv/bin/clang-format -i $(CXX_FILES)

docs: $(OPENMPI)/build $(OPENMPI)/demo ## draw the pictures of docs/
	.venv/bin/python tools/draw_algorithms.py

clean: ## what was built
	rm -rf build out dist .pytest_cache .mypy_cache .ruff_cache .hypothesis $(OPENMPI)/build $(OPENMPI)/build-without-cuda

distclean: clean ## and the environments
	rm -rf .venv .venv-mpich .venv-mpis .venv-spark .venv-flower .venv-gpu .venv-apps .venv-oldest-torch .venv-optimizers .venv-keras

build:
	@mkdir -p build

build/modules: always | build
	@find pycoll _pycoll_torch _pycoll_jax -name '*.py' | sort >$@.$$PPID
	@cmp -s $@.$$PPID $@ && rm $@.$$PPID || mv $@.$$PPID $@
.PHONY: always

# Tests run the kernels on processors. nvcc has to say that they compile, and spill no registers: for the oldest
# device that every nvcc knows. `make wheels` asks the same for the newer ones.
CUDA_WISH = $(if $(CI),-C cmake.define.CMAKE_CUDA_ARCHITECTURES=75-real)

# ---- Set-up, remembered by stamps
# Each argument is a test, what is missing if that fails, and the package of Debian and Ubuntu that has it.
need = $(1) >/dev/null 2>&1 || { echo "pycoll needs $(strip $(2)) (Debian, Ubuntu: apt-get install $(strip $(3)))." >&2; is_missing=1; }
define check_prerequisites
	@is_missing=; \
	$(call need,echo 'template <class T> concept c = true; int main() {}' | $${CXX:-c++} -std=c++20 -include bit -include span -include barrier -fsyntax-only -xc++ -, \
	  a C++20 compiler such as GCC 11 or newer,g++); \
	$(call need,"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3$(comma) 10))',Python 3.10 or newer,python3 python3-venv python3-dev); \
	if test -n "$(PYTHON)"; then \
	  $(call need,"$(PYTHON)" -c 'import ensurepip$(comma) venv',the venv module of $(PYTHON),$(DEBIANS_PYTHON)-venv); \
	  $(call need,"$(PYTHON)" -c 'import sysconfig; open(sysconfig.get_path("include") + "/Python.h")',the headers of $(PYTHON),$(DEBIANS_PYTHON)-dev); \
	fi; \
	test -z "$$is_missing"
endef
DEBIANS_PYTHON = $$("$(PYTHON)" -c 'import sys; print("python%d.%d" % sys.version_info[:2])')

# A failed attempt may have left an environment without pip, or with links to a Python that is gone.
$(OPENMPI)/setup: requirements/setup.txt requirements/openmpi.txt
	$(check_prerequisites)
	@.venv/bin/python -c '' 2>/dev/null || rm -f .venv/bin/python*
	@$(call step,setup,Installing NumPy$(comma) Open MPI and the build tools into .venv, \
	  { test -x .venv/bin/pip && .venv/bin/python -c 'import pip' 2>/dev/null || "$(PYTHON)" -m venv .venv; } && \
	  $(call INSTALL,.venv) -r requirements/setup.txt -r requirements/openmpi.txt $(if $(CMAKE_IS_THERE),,'cmake>=3.22'))
	@mkdir -p $(OPENMPI) && touch $@

$(OPENMPI)/torch: requirements/torch.txt | $(OPENMPI)/setup
	@"$(PYTHON)" tools/reuse_torch.py .venv || { \
	  test -d "$(call site_packages,.venv)/torch" || printf '%s\n' \
	    "The rest needs torch, which $(PYTHON) lacks. PyPI's build for Linux brings CUDA, and is a download of about 2.9 GB." \
	    "For a CPU build, press Ctrl-C, install one into that Python as pytorch.org/get-started shows, and run make again."; \
	  $(call step,torch,Installing torch,$(call INSTALL,.venv) -r $<); }
	@touch $@

$(addprefix $(OPENMPI)/,demo test frameworks): | $(OPENMPI)/torch
$(addprefix $(OPENMPI)/,demo test lint site wheels): $(OPENMPI)/%: requirements/%.txt | $(OPENMPI)/setup
	@$(call step,$*,Installing $<,$(call INSTALL,.venv) -r $<)
	@touch $@

# What two examples run in; where it cannot be had, they are skipped.
$(OPENMPI)/frameworks: requirements/frameworks.txt | $(OPENMPI)/setup
	if $(call INSTALL,.venv) -r $<; then touch $@; else echo "$<: not installed, its examples are not tested"; fi

# What reads timelines and metrics; the same. HTA would bring all of JupyterLab, and speedscope is a page from npm.
$(OPENMPI)/viewers: requirements/viewers.txt | $(OPENMPI)/setup
	if $(call INSTALL,.venv) -r $< && $(call INSTALL,.venv) --no-deps HolisticTraceAnalysis==0.5.0; then touch $@; \
	  else echo "$<: not installed, timelines are not tried in other tools"; fi
	timeout 60 npm install --silent --ignore-scripts --prefix .venv speedscope@1 || echo "no speedscope: its test is skipped"

# Editable: the checkout's own pycoll/ is found first by anything started in it, and must be whole there.
# The build folder is kept, so that a change compiles only what it touches. For the tests it has the modules of both MPIs.
$(OPENMPI)/build: $(MPICH)/setup
$(OPENMPI)/build $(OPENMPI)/build-without-cuda: $(OPENMPI)/setup build/core $(SOURCES)
	@$(call step,modules,Compiling the Python modules, \
	  $(call INSTALL,.venv) -vv --no-deps --no-build-isolation -C build-dir=build/openmpi -C cmake.define.PYCOLL_WERROR=$(WERROR) $(CUDA_WISH) \
	  -C cmake.define.PYCOLL_CORE="$(CURDIR)/build/cpp/libpycoll.so" \
	  -C cmake.define.PYCOLL_MPI_HEADERS="$(CURDIR)/.venv/include$(if $(filter %/build,$@),;$(CURDIR)/.venv-mpich/include)" \
	  -C cmake.define.PYCOLL_CUDA=$(if $(filter %/build,$@),$(PYCOLL_CUDA),OFF) -e .)
	@touch $@

# ---- Layered environments find .venv's packages behind their own, so nothing is installed or compiled twice.
site_packages = $$($(1)/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
define layer_on_venv
	echo "import site; site.addsitedir('$(call site_packages,.venv)')" >"$(call site_packages,$(1))/venv.pth"
	for name in pip pycoll pytest torchrun; do \
	  test -e $(1)/bin/$$name && continue; \
	  printf '#!/bin/sh\nexec "%s" "%s" "$$@"\n' "$(CURDIR)/$(1)/bin/python" "$(CURDIR)/.venv/bin/$$name" >$(1)/bin/$$name; \
	  chmod +x $(1)/bin/$$name; \
	done
endef

# The packages in a file that is named *-no-deps.txt are installed without their dependencies.
$(patsubst %,.venv-%/.stamps/setup,mpich keras apps optimizers): %/.stamps/setup: | $(OPENMPI)/setup
	.venv/bin/python -m venv --clear --without-pip $*
	$(call layer_on_venv,$*)
	$(foreach file,$^,$(call INSTALL,$*) $(if $(filter %-no-deps.txt,$(file)),--no-deps) -r $(file);)
	mkdir -p $(@D) && touch $@
.venv-mpich/.stamps/setup: requirements/mpich.txt
.venv-keras/.stamps/setup: requirements/keras.txt requirements/keras-no-deps.txt | $(addprefix $(OPENMPI)/,demo test frameworks)
.venv-apps/.stamps/setup: requirements/applications.txt | $(OPENMPI)/frameworks
.venv-apps/.stamps/setup: export DS_ACCELERATOR = cpu
.venv-optimizers/.stamps/setup: requirements/optimizers-no-deps.txt | $(OPENMPI)/demo
