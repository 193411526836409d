# The tests that go beyond `make test`. docs/internals/testing.md explains them.

release-checks: ## all tests but the campaigns, the linters, the wheel, the sanitizers and Slurm; it resumes; root
	@tools/run_stages.sh build/release-checks "test STAGES=mock,mpich" lint wheel-test slow-test "keras-test PYCOLL_TEST_QUICK=1" asan tsan \
	  message-programs slurm-test

message-programs: $(OPENMPI)/build $(OPENMPI)/test ## 2,000 random programs of messages, none of which may stall; root
	cd tests && $(CURDIR)/.venv/bin/python -m message_programs

campaigns: STAGES := mock,mpich
campaigns: export PYCOLL_TEST_QUICK := 0
campaigns: test-build ## every test, with more seeds, ranks and sizes, and the long experiments
	$(call run_tests)
	$(MAKE) asan

DEVICE_DIFFERENTIAL ?=
device-differential: $(addprefix $(OPENMPI)/,demo test cupy) stand-in ## 5,000 random programs on host arrays, and on torch's and CuPy's on the CUDA mock
	cd tests && $(CURDIR)/.venv/bin/python -m device_differential $(DEVICE_DIFFERENTIAL)

# Which test misses each wait and event of the code for CUDA; for developers.
mutations: $(OPENMPI)/build $(OPENMPI)/test stand-in ## mutation tests of the CUDA code; ONLY="staging lead" for some
	mkdir -p out
	.venv/bin/python tests/cuda_stand_in/mutations.py $(ONLY) | tee out/mutations.txt

mpich-test: $(OPENMPI)/build $(OPENMPI)/test ## the tests that start ranks by MPI or send over it, under MPICH
	$(call PYTEST,.venv-mpich) -m mpi $(UNDER_MPICH) $(PYTEST_ARGS)

# pycoll's MPI modules are linked to no MPI, so these environments share the one build. Their Python is conda-forge's,
# because MVAPICH needs a newer OpenSSL than the system's Python may have loaded.
MPIS := $(patsubst requirements/mpis/%.txt,.venvs/mpis/%/pycoll.stamp,$(wildcard requirements/mpis/*.txt))
INTEL_MPI := impi-rt==2021.19.0 impi-devel==2021.19.0
# conda-forge has no h5py with MPI for this Python.
build_parallel_h5py = HDF5_MPI=ON HDF5_DIR="$(CURDIR)/$(1)" CC="$(CURDIR)/$(1)/bin/mpicc" MPICH_CC=cc \
  $(call INSTALL,$(1)) --no-deps --no-cache-dir --root-user-action ignore --no-binary h5py h5py
.venvs/mpis/%/pycoll.stamp: requirements/mpis/%.txt | $(OPENMPI)/setup
	@command -v micromamba >/dev/null || { echo "make mpi-test needs micromamba in PATH" >&2; exit 1; }
	rm -rf $(@D)
	micromamba create -qy -p "$(CURDIR)/$(@D)" --override-channels -c conda-forge -f $< \
	  python=$$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_python_version())')
	$(if $(filter intel%,$*),$(call INSTALL,$(@D)) --no-deps --root-user-action ignore $(INTEL_MPI))
	$(if $(filter petsc,$*),$(call build_parallel_h5py,$(@D)))
	$(call layer_on_venv,$(@D))
	touch $@

# This one has an installation of its own, built as on a cluster: pip finds Intel's mpicc, and compiles against its header.
# A plain path to .venv's packages leaves out the import hook of the editable installation.
INTEL_BUILD := .venvs/mpis/intel-build
$(INTEL_BUILD)/build.stamp: $(INTEL_BUILD)/pycoll.stamp $(SOURCES) $(shell find pycoll -name '*.py') | $(OPENMPI)/build
	echo "$(call site_packages,.venv)" >"$(call site_packages,$(@D))/venv.pth"
	@$(call step,intel-mpi,Compiling the Python modules for Intel MPI, \
	  I_MPI_ROOT="$(CURDIR)/$(@D)" PATH="$(CURDIR)/$(@D)/bin:$$PATH:$(CURDIR)/.venv/bin" $(call INSTALL,$(@D)) -vv --no-deps \
	  --no-build-isolation --ignore-installed -C build-dir=build/intel-mpi -C cmake.define.PYCOLL_CUDA=OFF \
	  -C cmake.define.PYCOLL_WERROR=$(WERROR) -C cmake.define.PYCOLL_CORE="$(CURDIR)/build/cpp/libpycoll.so" .)
	touch $@

mpi-test: $(MPIS) $(INTEL_BUILD)/build.stamp $(OPENMPI)/build $(OPENMPI)/test ## Open MPI 4 and 5, MPICH 3 to 5, MVAPICH, Intel MPI and a build for it, and together with PETSc; needs micromamba
	.venv/bin/pytest tests/other_mpis.py $(PYTEST_ARGS)

slurm-test: $(addprefix $(OPENMPI)/,build demo test slurm) ## sbatch, salloc and srun on a real Slurm of two nodes; root, Debian or Ubuntu
	.venv/bin/pytest tests/slurm/check_slurm.py $(PYTEST_ARGS)

$(OPENMPI)/slurm: | $(OPENMPI)/setup
	tools/fetch_packages.sh .venv/slurm slurmctld slurmd slurm-client slurm-wlm-basic-plugins libpmix2
	touch $@

PARTS ?=
pythons-test: ## Python 3.14 with the oldest dependencies, 3.15 with a new GCC, and clang with uv; needs micromamba; PARTS="oldest" for one
	PYTEST_ARGS="$(PYTEST_ARGS)" tools/test_pythons.sh $(PARTS)

# Which transport is chosen is not asked there. SECURE=1 runs this, and `make faults`, with encryption.
ENCRYPTED = $(if $(SECURE),PYCOLL_SECURE=1 PYCOLL_SECRET=of-the-tests-alone)
tcp-test: $(OPENMPI)/build $(OPENMPI)/demo $(OPENMPI)/test ## collectives, codecs, optimizers, torch's backend and systems, with TCP between all ranks
	$(ENCRYPTED) PYCOLL_TEST_OVER=tcp $(call PYTEST,.venv) $(PYTEST_ARGS) -k "test_collectives.py or test_compressed or test_optim or \
	  test_torch_backend or test_torch_group or test_torch_training or test_sharded or test_local or test_federated or \
	  test_gossip or test_parameter_server or test_server or test_pool or test_mapreduce or test_failures"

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

# All of the core is compiled, and its arithmetic is run. qemu-user keeps the host's memory order, so tests of threads and
# shared memory would show nothing new.
ARM_MISSING := $(strip $(foreach tool,aarch64-linux-gnu-g++ qemu-aarch64,$(if $(shell command -v $(tool)),,$(tool))))
arm-test: $(if $(ARM_MISSING),,$(OPENMPI)/setup) | build ## kernels and codecs for 64-bit Arm, cross-compiled and run by qemu-user
ifeq ($(ARM_MISSING),)
	$(call cpp_tests,arm,,PYCOLL_TEST_QUICK=1,-j $(JOBS) -L kernel_tests,kernel_tests)
else
	@echo "arm-test is skipped: PATH has no $(subst $() , and no ,$(ARM_MISSING)) (Debian: apt-get install g++-aarch64-linux-gnu qemu-user)."
endif

torch-suite: $(OPENMPI)/build $(OPENMPI)/demo ## PyTorch's own distributed tests over pycoll, and over Gloo
	mkdir -p out
	.venv/bin/python tests/torch_suite.py --json out/torch-suite.json

# Some tests name made-up hosts. Root can keep them in a network that has nothing but loopback.
LOOPBACK_ONLY = $(if $(shell unshare --net ip link set lo up 2>/dev/null && echo yes),unshare --net sh -c 'ip link set lo up && exec "$$@"' -)

DIFFERENTIAL ?=
differential: $(OPENMPI)/build $(OPENMPI)/test ## 30,000 random torch.distributed programs over pycoll and Gloo
	cd tests && OMP_NUM_THREADS=1 $(LOOPBACK_ONLY) $(CURDIR)/.venv/bin/python -m differential $(DIFFERENTIAL)

option-differential: $(OPENMPI)/build $(OPENMPI)/test ## 300 random scripts of DDP and FSDP2, on plain Gloo and under --codec; root
	cd tests && OMP_NUM_THREADS=1 $(CURDIR)/.venv/bin/python -m option_differential $(DIFFERENTIAL)

optimizer-differential: $(OPENMPI)/build $(OPENMPI)/test ## 300 random training scripts, under pycoll's optimizers and in one process
	cd tests && OMP_NUM_THREADS=1 $(CURDIR)/.venv/bin/python -m optimizer_differential $(DIFFERENTIAL)

APPS ?=
apps-test: $(OPENMPI)/build .venvs/apps/.stamps/setup .venvs/oldest-torch/.stamps/setup ## unchanged scripts of Trainer, DeepSpeed, Ray and others, over Gloo and with pycoll in its place
	cd tests && $(CURDIR)/.venvs/apps/bin/python -m applications --oldest $(CURDIR)/.venvs/oldest-torch/bin/python $(APPS)
	$(if $(APPS),,$(MAKE) ignite-suite)

IGNITE ?=
ignite-suite: $(addprefix $(OPENMPI)/,build demo test frameworks) build/applications/ignite/.stamp ## PyTorch-Ignite's own distributed tests, over Gloo and with pycoll in its place; part of apps-test
	cd tests && $(LOOPBACK_ONLY) $(CURDIR)/.venv/bin/python -m applications.ignite_suite $(IGNITE)

build/applications/ignite/.stamp: requirements/ignite.txt | $(OPENMPI)/setup
	rm -rf $(@D)
	$(call PIP,.venv) download --no-deps -d $(@D) -r $<
	tar -xzf $(@D)/*.tar.gz -C $(@D) --strip-components=1
	touch $@

optimizers-test: $(OPENMPI)/build .venvs/optimizers/.stamps/setup ## every optimizer of timm and pytorch-optimizer through every wrapper; 3 minutes
	.venv/bin/pycoll run -q -n 2 .venvs/optimizers/bin/python tests/other_optimizers.py

# PYCOLL_TEST_QUICK=1 runs a part of the tests, and no benchmark.
keras-test: $(OPENMPI)/build .venv-keras/.stamps/oldest ## Keras on TensorFlow, JAX and torch, and JAX's own collectives: tests, then benchmarks, which need root
	$(LOOPBACK_ONLY) .venv-keras/bin/python -m pytest tests/keras_tests/check_keras.py tests/jax_tests/test_jax_keras.py $(DURATIONS) $(PYTEST_ARGS)
ifneq ($(PYCOLL_TEST_QUICK),1)
	.venv-keras/bin/python bench/run.py keras_steps --json out/keras-steps.json
	.venv-keras/bin/python bench/run.py jax_collectives --json out/jax-collectives.json
endif

.venv-keras/.stamps/oldest: .venv-keras/.stamps/setup
	$(call INSTALL,.venv-keras) --no-deps --upgrade --target .venv-keras/oldest keras==3.10.0
	touch $@

OLDEST_TORCH := 2.9.1
.venvs/oldest-torch/.stamps/setup: | $(OPENMPI)/frameworks
	rm -rf .venvs/oldest-torch
	.venv/bin/python -m venv .venvs/oldest-torch
	$(call INSTALL,.venvs/oldest-torch) torch==$(OLDEST_TORCH)
	$(call layer_on_venv,.venvs/oldest-torch)
	mkdir -p $(@D) && touch $@

SIMULATE ?=
simulate: build/core ## failure detection on a virtual clock: 10,000 seeds, 1,024 ranks, mutations; or SIMULATE="--help"
	$(CMAKE) --build build/cpp -j $(JOBS) --target simulate
	build/cpp/tests/cpp/simulate $(SIMULATE)
	$(if $(SIMULATE),,build/cpp/tests/cpp/simulate --first 3 --seeds 1 --ranks 1024)
	$(if $(SIMULATE),,.venv/bin/python tests/cpp/simulation/mutations.py)

model-check: ## the membership protocol, checked by Spin
	tools/model_check.sh

FAULTS ?= --transport shm network 2x4-tcp 2x4-mpi
preemption: $(addprefix $(OPENMPI)/,demo test) ## 100 random fault sequences of a job on preemptible hosts; root; PREEMPTION="--help" lists the options
	cd tests && $(CURDIR)/.venv/bin/python -m faults.preemption $(PREEMPTION)

networks: $(addprefix $(OPENMPI)/,build demo test) ## calls and training on 60 random networks; root; NETWORKS="--help" lists the options
	cd tests && OMP_NUM_THREADS=1 $(CURDIR)/.venv/bin/python -m faults.links $(NETWORKS)

faults: $(OPENMPI)/build $(OPENMPI)/test ## a thousand faults in ranks, 200 between hosts and 160 on two hosts of four ranks, chosen by a seed; FAULTS="--help" lists the options
	cd tests && $(ENCRYPTED) OMP_NUM_THREADS=1 $(CURDIR)/.venv/bin/python -m faults $(FAULTS)
