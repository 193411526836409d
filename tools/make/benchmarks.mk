# The benchmarks that go beyond `make bench`. bench/README.md explains them.

bench-readme: $(addprefix $(OPENMPI)/,build demo frameworks jargon torchft) ## every figure and the plot of the README, on a clean commit; root, 20 GB, two hours
	.venv/bin/python bench/run.py readme

SYSTEMS ?= survivors survivors-mpi survivors-ulfm survivors-server hosts-survivors hosts-survivors-8 \
  outages endurance newcomer newcomer-busy continuation-cost continuation-cost-long-steps parameter-server snapshots \
  secure secure-aggregation trace-cost top-cost scale sum-order weights \
  lossless lossless-fast keras-steps jax-collectives mapreduce \
  federated-codecs federated-sizes federated-lora federated-accuracy predictions-simgrid predictions-simgrid-64
bench-systems: $(addprefix $(OPENMPI)/,build demo test frameworks proxy) $(addsuffix /.stamps/setup,.venv-keras .venv-spark .venvs/flower) ## the manual's figures of recovery, security, tracing, scale and the other systems, on a clean commit; root, 20 GB, 80 minutes; SYSTEMS="secure scale" for some
	.venv/bin/python bench/run.py remeasure $(SYSTEMS)

BENCH_FINETUNE ?=
bench-finetune: $(addprefix $(OPENMPI)/,build demo frameworks jargon torchft) ## seconds to the dense loss of distilgpt2 with --codec auto, compared with Gloo, its hooks and one machine; root, 20 GB, two hours
	.venv/bin/python bench/run.py slow_link --model distilbert/distilgpt2 --json out/finetune.json --plot out/finetune.png $(BENCH_FINETUNE)

# Installing the package would also start a dictionary server.
$(OPENMPI)/jargon: | $(OPENMPI)/setup
	tools/fetch_packages.sh .venv/jargon dict-jargon
	touch $@

BENCH_APPS ?=
bench-apps: $(OPENMPI)/build $(OPENMPI)/demo $(OPENMPI)/frameworks ## whole workloads compared with Gloo and two bounds; 22 minutes; out/apps.json and .png
	.venv/bin/python bench/run.py apps --plot out/apps.png $(BENCH_APPS)

bench-sweep: $(addprefix $(OPENMPI)/,build demo) .venv-keras/.stamps/setup ## every feature through each interface, compared with its closest peer or a bound; root, 15 minutes
	.venv/bin/python bench/run.py sweep --json out/sweep.json

bench-peers: $(OPENMPI)/build $(OPENMPI)/demo ## repeated calls compared with tuned peers, 2 and 4 ranks: the table, out/peers/*.json, plots
	.venv/bin/python bench/run.py peers

bench-codec: $(OPENMPI)/build $(OPENMPI)/demo ## codecs compared with memory bandwidth and torch; allreduce with each of them
	mkdir -p out
	.venv/bin/python bench/run.py codec --elements 10M,100M --pages huge --json out/codec.json
	.venv/bin/python bench/run.py codec_topk --json out/codec-topk.json
	.venv/bin/pycoll run -n 2 bench/run.py compressed --elements 10M --json out/compressed.json

bench-accuracy: $(OPENMPI)/build $(OPENMPI)/demo ## seconds to 97 % test accuracy over slow links, compared with DDP on Gloo; root, an hour
	mkdir -p out
	.venv/bin/python bench/run.py time_to_accuracy --json out/accuracy.json --plot out/accuracy.png

bench-language: $(OPENMPI)/build $(OPENMPI)/demo ## a small GPT's loss against bytes and seconds, compared with DDP on Gloo; root, an hour
	.venv/bin/python bench/run.py language_model --json out/language-model.json --plots out

bench-training: $(OPENMPI)/build $(OPENMPI)/demo $(OPENMPI)/frameworks ## quantizers, error reset and SparseLoCo on small tasks, compared with three baselines; root, several hours
	.venv/bin/python bench/run.py training_suite --json out/training-suite.json

bench-local-steps: $(OPENMPI)/build $(OPENMPI)/demo $(OPENMPI)/frameworks ## --sync-every at a GPU's pace, beside torch's PowerSGD hook and one machine; root, 20 minutes
	.venv/bin/python bench/run.py local_steps --json out/local-steps.json

bench-auto: $(OPENMPI)/build $(OPENMPI)/demo .venvs/apps/.stamps/setup ## --codec auto in 18 unchanged scripts, and compared with the best fixed codec in 40 conditions; root, 40 minutes
	.venv/bin/python bench/run.py scripts --json out/scripts.json
	.venv/bin/python bench/run.py auto_choice --json out/auto-choice.json

bench-hosts: $(OPENMPI)/build $(OPENMPI)/demo $(MPICH)/setup ## allreduce between hosts compared with Open MPI and MPICH; root
	mkdir -p out
	.venv/bin/python bench/run.py hosts --mpi .venv --mpi .venv-mpich --json out/hosts.json

MANY_HOSTS := $(foreach delay,20mbit 20mbit:20ms,$(foreach hosts,2 4 8 16,$(hosts):$(delay))) 4x2:20mbit:20ms
bench-many-hosts: $(OPENMPI)/build $(OPENMPI)/demo ## a training step on 2 to 16 near and distant hosts, compared with Gloo and its PowerSGD hook; root, 15 minutes
	.venv/bin/python bench/run.py many_hosts --networks $(MANY_HOSTS) --methods auto ddp=auto gloo gloo-powersgd --json out/many-hosts.json

bench-federated: $(OPENMPI)/build $(OPENMPI)/demo .venvs/flower/.stamps/setup ## deployed rounds and Fashion-MNIST compared with Flower; root, half an hour
	mkdir -p out
	.venv/bin/python bench/run.py federated_rounds --json out/federated-rounds.json
	.venv/bin/python bench/run.py federated_accuracy --json out/federated-accuracy.json --plot out/federated-accuracy.png

bench-mapreduce: $(OPENMPI)/build $(OPENMPI)/test .venv-spark/.stamps/setup ## word count and index of 2 GiB compared with PySpark; Java, half an hour
	mkdir -p out
	.venv/bin/python bench/run.py mapreduce --spark .venv-spark/bin/python --json out/mapreduce.json

bench-pool: $(OPENMPI)/build ## tiny tasks a second by TaskPool, compared with mpi4py.futures
	mkdir -p out
	.venv/bin/pycoll run --launcher mpi -n 3 bench/run.py task_pool --json out/task-pool.json

bench-trace: $(OPENMPI)/build $(OPENMPI)/torch ## overhead of events and pycoll top, clock alignment, diagnosis of 500 faults; root, 20 minutes
	.venv/bin/pycoll run -q -n 2 bench/run.py trace_cost --json out/trace-cost.json
	.venv/bin/pycoll run -q -n 16 bench/run.py top_cost --json out/top-cost.json
	.venv/bin/python bench/run.py clocks --json out/clocks.json
	.venv/bin/python bench/run.py culprits --json out/culprits.json

# It needs none of the environments above: an image with nvcc and Python is enough.
GPU_SECONDS ?=
GPU_OPTIONS ?=
gpu: ## on a machine with a GPU: build, tests, speeds compared with targets and peers, in 8 minutes on 16 cores; bench/results/DATE-gpu.md
	"$(PYTHON)" bench/gpu $(GPU_SECONDS:%=--seconds %) $(GPU_OPTIONS)

GPU_PACKAGE ?=
gpu-package: ## the same for a machine without a network: out/pycoll-gpu.tar.xz; GPU_PACKAGE="--help" lists the options
	PYTHONPATH=bench:tests "$(PYTHON)" -m gpu.package out/pycoll-gpu.tar.xz $(GPU_PACKAGE)

.venv-spark/.stamps/setup: requirements/spark.txt
.venvs/flower/.stamps/setup: requirements/flower.txt
.venv-spark/.stamps/setup .venvs/flower/.stamps/setup: %/.stamps/setup:
	test -x $*/bin/python || "$(PYTHON)" -m venv $*
	$(call INSTALL,$*) -r $^
	mkdir -p $(@D) && touch $@

SIMGRID_PYTHON ?= /usr/bin/python3
simgrid: $(OPENMPI)/build $(OPENMPI)/torch ## the predictions of pycoll advise compared with SimGrid at 1,024 ranks; needs Debian's python3-simgrid
	.venv/bin/python bench/run.py predictions_simgrid --python "$(SIMGRID_PYTHON)" --json out/predictions-simgrid.json
