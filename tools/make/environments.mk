# The virtual environments, and pycoll's build in them. Stamps remember what is set up.

# Tests run the kernels on processors. nvcc has to say that they compile, and spill no registers: for the oldest
# device that every nvcc knows. `make wheels` asks the same for the newer ones. Outside CI, a machine with a GPU gets all
# architectures, and so does whoever sets PYCOLL_CUDA, perhaps for another machine's GPU.
CUDA_WISH = $(if $(or $(CI),$(if $(GPU)$(filter-out AUTO,$(PYCOLL_CUDA)),,yes)),-C cmake.define.CMAKE_CUDA_ARCHITECTURES=75,-C cmake.args=-UCMAKE_CUDA_ARCHITECTURES)

# Each argument is a test, what is missing if that fails, and the package of Debian and Ubuntu that has it.
need = $(1) >/dev/null 2>&1 || { echo "pycoll needs $(strip $(2)) (Debian, Ubuntu: apt-get install $(strip $(3)))." >&2; is_missing=1; }
define check_prerequisites
	@is_missing=; \
	$(call need,echo 'template <class T> concept c = true; int main() {}' | $${CXX:-c++} -std=c++20 -include bit -include span -include barrier -fsyntax-only -xc++ -, \
	  a C++20 compiler such as GCC 11 or newer,g++); \
	$(call need,"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3$(comma) 14))',Python 3.14 or newer,python3.14-venv python3.14-dev); \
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
	if ($(call step,frameworks,Installing $<,$(call INSTALL,.venv) -r $<)); then touch $@; \
	  else echo "$<: not installed, its examples are not tested"; fi

# What reads timelines and metrics; the same. HTA would bring all of JupyterLab, and speedscope is a page from npm.
$(OPENMPI)/viewers: requirements/viewers.txt | $(OPENMPI)/setup
	if ($(call step,viewers,Installing $<,$(call INSTALL,.venv) -r $< && $(call INSTALL,.venv) --no-deps HolisticTraceAnalysis==0.5.0)); \
	  then touch $@; else echo "$<: not installed, timelines are not tried in other tools"; fi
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
# Further environments go into .venvs.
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
$(addsuffix /.stamps/setup,.venv-mpich .venv-keras .venvs/apps .venvs/optimizers): %/.stamps/setup: | $(OPENMPI)/setup
	.venv/bin/python -m venv --clear --without-pip $*
	$(call layer_on_venv,$*)
	$(foreach file,$^,$(call INSTALL,$*) $(if $(filter %-no-deps.txt,$(file)),--no-deps) -r $(file);)
	mkdir -p $(@D) && touch $@
.venv-mpich/.stamps/setup: requirements/mpich.txt
.venv-keras/.stamps/setup: requirements/keras.txt requirements/keras-no-deps.txt | $(addprefix $(OPENMPI)/,demo test frameworks)
.venvs/apps/.stamps/setup: requirements/applications.txt | $(OPENMPI)/frameworks
.venvs/apps/.stamps/setup: export DS_ACCELERATOR = cpu
.venvs/optimizers/.stamps/setup: requirements/optimizers-no-deps.txt | $(OPENMPI)/demo
