# One command to do each thing. Everything lives in the checkout: .venv (Open MPI), .venv-mpich (MPICH), build/, out/.
# No active virtual environment is needed, and none is touched. A second call of any target does no set-up again.
SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DELETE_ON_ERROR:
.DEFAULT_GOAL := help

# TensorFlow, Ray and dm-tree, which some tests need, have no build for a Python newer than that of .python-version.
PYTHON ?= $(shell for python in python$(file <.python-version) python3 python3.15; do \
  $$python -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null && { command -v $$python; break; }; done)
JOBS ?= $(shell nproc 2>/dev/null || echo 2)
WERROR ?= $(if $(CI),ON,OFF)
PYTEST_ARGS ?=
# Only the build reads it, and ranks would warn of an unknown setting.
PYCOLL_CUDA ?= AUTO
unexport PYCOLL_CUDA

# cmake is taken from PyPI where the machine has none, or one too old.
CMAKE_IS_THERE := $(shell cmake --version 2>/dev/null | awk 'NR == 1 {split($$3, v, "."); print (v[1] > 3 || v[2] >= 22) ? "yes" : ""}')
CMAKE := $(if $(CMAKE_IS_THERE),cmake,.venv/bin/cmake)
CTEST := $(if $(CMAKE_IS_THERE),ctest,$(CURDIR)/.venv/bin/ctest)

# An editable installation finds what is in a Python file at once, but must be told of new ones.
SOURCES := $(shell find csrc cmake pycoll _pycoll_startup -type f -not -name '*.py' -not -name '*.pyc' 2>/dev/null) \
  CMakeLists.txt pyproject.toml build/modules
PIP = $(1)/bin/python -m pip --disable-pip-version-check --quiet
# Modules are compiled when they are first imported: most never are, and all of them would take a minute.
INSTALL = $(PIP) install --no-compile
unexport PYTHONDONTWRITEBYTECODE
# Several files at a time, since tests also wait. In the order of tests/tiers.py: long files first.
PYTEST = $(1)/bin/pytest tests --jobs $(if $(IS_SHORT),4,3) --dist loadfile --no-loadscope-reorder $(DURATIONS)
# The log names the slowest tests, and build/TARGET.xml has the seconds of each.
DURATIONS = --durations=30 --junitxml=build/$@.xml
# CMake reads these when it first configures a folder.
ifneq ($(shell command -v ccache),)
export CMAKE_CXX_COMPILER_LAUNCHER ?= ccache
export CMAKE_CUDA_COMPILER_LAUNCHER ?= ccache
endif
OPENMPI := .venv/.stamps
MPICH := .venv-mpich/.stamps
MAKEFLAGS += --no-print-directory
# $(call step,NAME,TITLE,COMMAND) shows a long command's progress, as ninja, ctest or pytest counts it.
# Its output goes to build/NAME.log, and is shown if it fails.
step = mkdir -p build; echo "$(2) ..."; { $(3); } 2>&1 | tee build/$(1).log | { SECONDS=0 next=20 count=; \
  while read -rt 5 line || (($$? > 128)); do \
    if [[ $$line =~ ^\[([1-9][0-9]*)/([0-9]+)\] ]]; then count="$${BASH_REMATCH[1]} of $${BASH_REMATCH[2]} done, "; \
    elif [[ $$line =~ ^\ *([0-9]+)/([0-9]+)\ Test ]]; then count="$${BASH_REMATCH[1]} of $${BASH_REMATCH[2]} done, "; \
    elif [[ $$line =~ \[\ *([0-9]+)%\]$$ ]]; then count="$${BASH_REMATCH[1]} % done, "; fi; \
    if ((SECONDS >= next)); then echo "  $(2): $$count$$SECONDS s"; next=$$((SECONDS + 20)); fi; \
  done; } || { cat build/$(1).log; exit 1; }

HASHES := \#\#

# $(call describe,PATTERN,FORMAT) prints the description of each target whose name matches.
describe = awk -F ':.*$(HASHES) ' '/^($(1)):.*$(HASHES) / {printf "make %-$(2) %s\n", $$1, $$2}' $(MAKEFILE_LIST)
help: ## the targets for every day
	@$(call describe,demo|test|check|lint|bench|site|wheels|clean,7s)
	@echo "\`make help-all\` also lists the long tests and the other benchmarks."

help-all: ## this list
	@$(call describe,[a-z-]+,20s)

# The first result comes before torch is installed, which may take longer than all the rest.
demo: demo-build ## ring, tree and codecs compared with mpi4py; torch's calls compared with Gloo; training on real digits; out/*.png
	@for options in --transport={shm,mpi}{,\ --algo=ring,\ --algo=tree} --codecs; do \
	  .venv/bin/pycoll run -q --launcher mpi -n 2 examples/compare_mpi.py $$options || exit; done
	@$(MAKE) -s $(OPENMPI)/torch
	@# Python compiles torch's modules at their first import, for which pip leaves a processor free.
	@{ test -e $(OPENMPI)/demo || .venv/bin/python -c 'import torch._dynamo' &>/dev/null || true; } | $(MAKE) -s $(OPENMPI)/demo
	@GLOO_SOCKET_IFNAME=lo .venv/bin/pycoll run -q --bind none -n 2 examples/compare_gloo.py
	@echo
	@.venv/bin/pycoll run -q -n 2 examples/train_digits.py --brief --epochs 10 --plot out/demo.png
	@.venv/bin/pycoll run -q -n 2 examples/train_digits.py --brief --epochs 10 --plot out/codecs.png \
	  --codec auto,int8,elias:2,topk:0.05 --error-reset

# nvcc takes most of a build's time, and the demo runs no kernel. So it builds them only beside a GPU, on request, or
# where another target has built them or is about to.
GPU := $(wildcard /dev/nvidiactl /dev/dxg)
WANTS_KERNELS := $(GPU)$(wildcard $(OPENMPI)/build)$(filter-out AUTO,$(PYCOLL_CUDA))$(filter-out demo demo-build,$(MAKECMDGOALS))
demo-build: $(OPENMPI)/$(if $(WANTS_KERNELS),build,build-without-cuda)

# Beside a GPU without a toolkit, nvcc comes from PyPI. It gets a folder of its own, since torch pins the same packages.
NVCC_FOUND = $(CUDACXX)$(shell command -v nvcc)$(wildcard $(addsuffix /bin/nvcc,$(CUDA_HOME) $(CUDA_PATH) /usr/local/cuda))
PYPI_NVCC := $(CURDIR)/.venv/nvcc/nvidia/cu13/bin/nvcc
ifneq ($(filter pypi PYPI $(PYPI_NVCC),$(PYCOLL_CUDA) $(CUDACXX))$(and $(GPU),$(filter AUTO ON,$(PYCOLL_CUDA)),$(if $(NVCC_FOUND),,none)),)
export CUDACXX := $(PYPI_NVCC)
override PYCOLL_CUDA := $(if $(filter AUTO,$(PYCOLL_CUDA)),AUTO,ON)
$(OPENMPI)/build: $(OPENMPI)/nvcc
endif
$(OPENMPI)/nvcc: | $(OPENMPI)/setup
	@$(call step,nvcc,Installing nvcc from PyPI, \
	  $(call INSTALL,.venv) --upgrade --target .venv/nvcc 'cuda-toolkit[nvcc$(comma)nvvm$(comma)crt$(comma)cudart$(comma)cccl]==13.0.*')
	@touch $@

# For every day. A commit is compared with the last one of BASE, or with itself where there is no such branch.
BASE ?= main
CHANGED = $(shell { git diff --name-only --diff-filter=d $(BASE) -- 2>/dev/null || git diff --name-only --diff-filter=d HEAD --; \
  git ls-files -o --exclude-standard; } | sort -u)
CHANGED_PYTHON = $(filter %.py %.pyi,$(CHANGED))
CHANGED_CXX = $(filter %.h %.cc %.cu,$(CHANGED))
check: build/core $(OPENMPI)/build $(OPENMPI)/demo $(OPENMPI)/test $(OPENMPI)/lint stand-in ## in two minutes: one test per subject, linters on what changed
	$(call cpp_tests,cpp,,PYCOLL_TEST_QUICK=1,-j $(JOBS))
	$(if $(CHANGED_PYTHON),.venv/bin/ruff check $(CHANGED_PYTHON) && .venv/bin/ruff format --check $(CHANGED_PYTHON))
	$(if $(CHANGED_CXX),.venv/bin/clang-format --dry-run -Werror $(CHANGED_CXX))
	$(if $(filter pycoll/%,$(CHANGED)),.venv/bin/mypy)
	.venv/bin/python tools/check_layers.py
	.venv/bin/python tools/check_words.py
	.venv/bin/lint-imports --no-cache --no-logo
	.venv/bin/python tools/check_python_layers.py
	PYCOLL_TEST_QUICK=1 $(call PYTEST,.venv) -m quick $(PYTEST_ARGS)

# What `make test` adds to its fixed suite: stages of tests/changes.py, such as STAGES=mock,mpich,optim.
STAGES :=
unexport STAGES
has_stage = $(filter $(1),$(subst $(comma), ,$(STAGES)))
# A mock that was built once is loaded by all tests, so it is kept up to date.
MOCK = $(if $(call has_stage,mock)$(wildcard build/cuda_stand_in),stand-in)
# Tests that need one of these are skipped without it.
OPTIONAL_PACKAGES ?= frameworks viewers proxy cupy torchft
TEST_PACKAGES = $(addprefix $(OPENMPI)/,demo test $(filter-out $(if $(call has_stage,mock),,cupy),$(OPTIONAL_PACKAGES)))
# MORE_PACKAGES names further stamps that pip is to make meanwhile.
# pip and CMake keep only one processor busy, so the C++ tests are compiled by what they leave.
# A pipe keeps both within reach of Ctrl-C.
test-build: build/core
	@nice -n 19 $(MAKE) -s cpp-test ONLY_BUILD=1 >&2 | { $(MAKE) -s $(TEST_PACKAGES) $(MORE_PACKAGES) && $(MAKE) -s $(OPENMPI)/build $(MOCK); }

# What ranks do in shared memory does not depend on who started them, but for the starting itself; nor does Python.
UNDER_MPICH := -k "bootstrap or not (shm or optim or advise or choices or instructions or memory or overlap or \
  federated or gossip or server or mapreduce or device or cuda or nccl)"

# The tests under MPICH mostly wait, so one process runs them beside the others. A pipe keeps both within reach of Ctrl-C.
python_tests = $(if $(call has_stage,mpich),trap 'echo "Under MPICH:"; cat build/mpich-test.log' EXIT; \
  .venv-mpich/bin/pytest tests -m "mpi$(if $(1), and ($(1)))" $(UNDER_MPICH) --junitxml=build/$@-mpich.xml $(2) $(PYTEST_ARGS) \
  >build/mpich-test.log 2>&1 |) $(call PYTEST,.venv) -m "$(1)" $(2) $(PYTEST_ARGS)
# $(call run_tests,OPTIONS OF CTEST,MARKERS,OPTIONS OF PYTEST) runs the C++ and the Python tests, and sums them up.
# The few C++ tests of a plain `make test` run while pytest collects.
define run_tests
	@exec 3>&1; { $(call step,$@-cpp,Running the C++ tests,$(call run_ctest,cpp,,-j $(JOBS) $(1))); } >&3 $(if $(IS_SHORT),|,;) \
	  { $(call step,$@-python,Running the Python tests,$(call python_tests,$(2),$(3))); }
	@echo
	@sed -n 's/^[0-9]*% tests passed/C++: &/p' build/$@-cpp.log
	@awk 'BEGIN {mpi = "Open MPI"} /^Under MPICH:/ {mpi = "MPICH"} \
	  /^=+ .* in [0-9.]+s/ {gsub(/^=+ | =+$$|[0-9]+ deselected, |, [0-9]+ deselected/, ""); print "Python under " mpi ": " $$0}' build/$@-python.log
	@echo "build/$@-python.log has the slowest tests, and why any were skipped."
endef
# These take almost half of the C++ tests' time.
EXTENDED_CPP := ^test_(many_ranks|far_tcp|redial|sparse_link|device_compressed|selection)$$
test slow-test: export PYCOLL_TEST_QUICK ?= 1
test: IS_SHORT = $(if $(STAGES),,yes)
test: test-build ## C++ and Python tests: a gradient's path in depth, and each other system briefly
	$(call run_tests,$(if $(call has_stage,cpp),,-E '$(EXTENDED_CPP)'),,--stages=$(STAGES))
	@$(if $(STAGES),,echo 'This was the short suite. `.ci/run` adds what a change can break, and `make release-checks` runs all.')

slow-test: STAGES := mock,mpich
slow-test: test-build ## the slow and the extended tests: other systems in depth, sweeps, the guide, frameworks, whole trainings
	$(call run_tests,-R '$(EXTENDED_CPP)',(slow or extended) and not campaign)

# The HTTP proxy that federations are tested with. Where it cannot be had, those tests are skipped.
$(OPENMPI)/proxy: | $(OPENMPI)/setup
	if command -v tinyproxy >/dev/null || { timeout 120 tools/fetch_packages.sh .venv/tinyproxy tinyproxy-bin && install .venv/tinyproxy/usr/bin/tinyproxy .venv/bin; }; then touch $@; \
	  else echo "no tinyproxy: its tests are skipped"; fi

# _cuda once more, linked to a CUDA runtime that needs no GPU. Without nvcc there is none, and its tests are skipped.
stand-in: $(OPENMPI)/build ## the CUDA mock, on which the tests run without a GPU
	@test ! -e build/openmpi/libpycoll_cuda_kernels.a || { \
	  $(call step,mock,Compiling for the CUDA mock,$(CMAKE) --build build/openmpi -j $$(($(JOBS) + 1)) --target cuda_module); }

# In a folder of its own, since pycoll and other tests behave differently where CuPy can be imported.
cupy: $(OPENMPI)/cupy ## the real CuPy, for tests on the CUDA mock
$(OPENMPI)/cupy: requirements/cupy.txt | $(OPENMPI)/setup
	rm -rf .venv/cupy
	if ($(call step,cupy,Installing $<,$(call INSTALL,.venv) --no-deps --only-binary :all: --target .venv/cupy -r $<)); then touch $@; \
	  else echo "$<: not installed, its tests are skipped"; fi

$(OPENMPI)/torchft: requirements/torchft.txt | $(OPENMPI)/setup
	rm -rf .venv/torchft
	if ($(call step,torchft,Installing $<,$(call INSTALL,.venv) --no-deps --only-binary :all: --python-version 3.13 --target .venv/torchft -r $<)); \
	  then touch $@; else echo "$<: not installed, its tests are skipped"; fi

py-test: $(addprefix $(OPENMPI)/,demo test $(OPTIONAL_PACKAGES)) stand-in
	$(call PYTEST,.venv) $(PYTEST_ARGS)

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
	@$(call step,$(1)-build,Compiling the C++ tests$(if $(2), with -fsanitize=$(2)),$(CMAKE) --build build/$(1) -j $(JOBS) $(5:%=--target %))
	$(if $(ONLY_BUILD),,$(call run_ctest,$(1),$(3),$(4)))
endef

# libpycoll is compiled once: the Python modules are linked to the one that the C++ tests test.
build/core: $(OPENMPI)/setup $(filter csrc/% cmake/% CMakeLists.txt,$(SOURCES)) | build
	@$(call configure,cpp)
	@$(call step,core,Compiling the C++ core,$(CMAKE) --build build/cpp -j $(JOBS) --target pycoll)
	@touch $@

cpp-test: build/core ## the C++ tests
	$(call cpp_tests,cpp,,,-j $(JOBS))

comma := ,
bench: $(OPENMPI)/build $(OPENMPI)/demo $(MPICH)/setup ## every call in ordinary use, compared with mpi4py and Gloo; 8 minutes; out/ordinary.json and .png
	.venv/bin/python bench/run.py ordinary --plot out/ordinary.png

# These modules only have to be right, and compile in half the time without optimization.
wheel-test: build/core site ## a newcomer installs a wheel in a fresh environment, and follows docs/guide/start.md
	rm -rf build/wheel
	$(call PIP,.venv) wheel . --no-deps --no-build-isolation -w build/wheel -C build-dir=build/plain \
	  -C cmake.define.PYCOLL_CORE="$(CURDIR)/build/cpp/libpycoll.so" -C cmake.define.PYCOLL_CUDA=OFF -C cmake.define.CMAKE_CXX_FLAGS_RELEASE=-O0
	cd tests && $(CURDIR)/.venv/bin/python -m newcomer ../build/wheel

wheels: $(OPENMPI)/wheels ## dist/: the sdist, and a tried manylinux wheel for each Python that is here; PYTHONS="..." names them
	.venv/bin/python tools/wheels/build.py $(PYTHONS)

site: $(OPENMPI)/build $(OPENMPI)/demo $(OPENMPI)/site ## the documentation as a site, in out/site
	.venv/bin/python tools/build_site.py

CXX_FILES = $(shell git ls-files -co --exclude-standard '*.h' '*.cc' '*.cu')
lint: $(OPENMPI)/build $(OPENMPI)/test $(OPENMPI)/lint ## formatting, ruff, mypy, include rules, stubs, links of docs/
	.venv/bin/ruff check .
	.venv/bin/ruff format --check .
	.venv/bin/clang-format --dry-run -Werror $(CXX_FILES)
	.venv/bin/mypy
	.venv/bin/python tools/check_layers.py
	.venv/bin/python tools/check_words.py
	.venv/bin/lint-imports --no-cache --no-logo
	.venv/bin/python tools/check_python_layers.py
	.venv/bin/python tools/check_stubs.py
	.venv/bin/python tools/check_links.py

format: $(OPENMPI)/lint ## rewrite the sources as the linters want them
	.venv/bin/ruff check --fix-only --quiet . ; .venv/bin/ruff format .
	.venv/bin/clang-format -i $(CXX_FILES)

docs: $(OPENMPI)/build $(OPENMPI)/demo ## draw the pictures of docs/
	.venv/bin/python tools/draw_algorithms.py

clean: ## remove what was built
	rm -rf build out dist .pytest_cache .mypy_cache .ruff_cache .hypothesis $(OPENMPI)/build $(OPENMPI)/build-without-cuda

distclean: clean ## remove the environments too
	rm -rf .venv .venv-mpich .venv-keras .venv-spark .venv-gpu .venvs

build:
	@mkdir -p build

build/modules: always | build
	@find pycoll _pycoll_startup -name '*.py' | sort >$@.$$PPID
	@cmp -s $@.$$PPID $@ && rm $@.$$PPID || mv $@.$$PPID $@
.PHONY: always

include $(addprefix tools/make/,environments.mk tests.mk benchmarks.mk)

.PHONY: $(shell sed -nE 's/^([a-z-]+):.*$(HASHES) .*/\1/p' $(MAKEFILE_LIST)) demo-build test-build py-test
