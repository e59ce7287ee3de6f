# `make` alone prints the targets. PYTHON is the active virtual environment's, else .venv's, else python3.
ifdef VIRTUAL_ENV
PYTHON ?= $(VIRTUAL_ENV)/bin/python
else
PYTHON ?= $(if $(wildcard .venv/bin/python),.venv/bin/python,python3)
endif

.DEFAULT_GOAL := help
.PHONY: help check check-format check-lint check-types tables manifest tags test proofs exhaustive races sim whole-system bench costs benchmarks soak suites suites-smoke mutants fuzz chaos chaos-smoke crash-points power-loss lab kubernetes

help:  ## list the targets
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/  make \1\t\2/p' $(firstword $(MAKEFILE_LIST)) | expand -t 20

check: check-format check-lint check-types  ## formatting and lint of everything, and types of the source

check-format:
	$(PYTHON) -m ruff format --check .

check-lint:
	$(PYTHON) -m ruff check .

check-types:
	$(PYTHON) -m mypy

tables:  ## write the tables and charts of the docs, from the code and from what was measured
	$(PYTHON) -m docs.tables
	$(PYTHON) -m benchmarks.harness.doc_tables

manifest:  ## write deploy/kubernetes.yaml from the Helm chart; needs helm
	deploy/helm/manifest.sh > deploy/kubernetes.yaml

tags:  ## give each release in the CHANGELOG a git tag, such as v0.13.0
	deploy/releases.sh tags

test:  ## the fast tests, without server processes
	$(PYTHON) -m pytest -m "not (slow or proof or cluster)"

# Most proofs wait for server processes, so two modules at a time would leave a core idle. The order of the
# modules is that of tests/conftest.py.
proofs:  ## the long tests that CI runs after the README's command: see tests/ci_list.py
	$(PYTHON) -m pytest -v -n 4 --no-loadscope-reorder -m "(slow or proof or cluster) and not acceptance and not exhaustive"

exhaustive:  ## all tests that CI leaves out; run it before a release
	$(PYTHON) -m pytest -v --no-loadscope-reorder -m "(slow or proof or cluster) and not acceptance and exhaustive"

SEED ?= 1
races:  ## the fast tests while threads stall at random lines; SEED=2 for others
	$(PYTHON) -m pytest -p tests.support.stalls --stall-seed $(SEED) -n 10 --dist worksteal -m "not (slow or proof or cluster)"

suites:  ## other projects' tests, here and at Redis; ONLY="celery redis/list" or TARGET=proxy for a part
	$(PYTHON) -m tests.compatibility.suites $(ONLY) $(TARGET:%=--target %)

suites-smoke:  ## the part of those that CI runs
	$(PYTHON) -m tests.compatibility.suites --ci

mutants:  ## do CI's tests notice stores that are broken on purpose?
	$(PYTHON) -m tests.project.mutants

SECONDS ?= 300
fuzz:  ## changed bytes wherever bytes come in, for five minutes or SECONDS=60
	$(PYTHON) -m tests.fuzzing --seconds $(SECONDS)

chaos:  ## real nodes while everything around them fails, a minute for each class of faults
	$(PYTHON) -m tests.cluster.chaos --class all --seconds 60

chaos-smoke:  ## the three most important classes of faults, ten seconds each
	$(PYTHON) -m tests.cluster.chaos --class kill,pause,partition --seconds 10

crash-points:  ## a node dies, or loses power, between any two changes of its disk; full disks
	KV_TEST_EVERY_POINT=1 $(PYTHON) -m pytest tests/cluster/crash_points/test_crash_points.py tests/cluster/crash_points/test_disk_faults.py tests/cluster/crash_points/test_power_loss.py -v

ROUNDS ?= 100
power-loss:  ## real nodes lose everything that was not synced, ROUNDS=100 times
	KV_TEST_ROUNDS=$(ROUNDS) $(PYTHON) -m pytest tests/cluster/crash_points/test_power_loss.py -v --timeout 0

lab:  ## the deployments on real systemd, Docker and Kubernetes, as root; ONLY=reboot for one scenario
	$(PYTHON) -m tests.project.lab -k "$(ONLY)"

kubernetes:  ## the lab's scenarios for Kubernetes alone
	$(PYTHON) -m tests.project.lab -k "kubernetes$(if $(ONLY), and ($(ONLY)))"

sim:  ## 1,000 simulated clusters on all cores, and which branches of the core they reached
	$(PYTHON) -m tests.simulated.consensus.batch

COUNT ?= 20
whole-system:  ## the whole program on a simulated kernel: COUNT=20 seeds from SEED=1 on
	$(PYTHON) -m tests.simulated.whole_system --seed $(SEED) --count $(COUNT)

bench:  ## compare this cluster with etcd and Redis: a session, a rate limit and a lock, then other traffic
	$(PYTHON) -m benchmarks.compare
	$(PYTHON) -m benchmarks.traffic

costs:  ## count the instructions, system calls, commits and timer waits of each operation, here and in the last release
	$(PYTHON) -m benchmarks.costs

RECORDED = compare traffic applications slow_disk exactly_once proxy connections overload command_costs collection_costs zones operations library_defaults
benchmarks:  ## measure all figures of the manual, in over an hour, and write them into the pages
	for name in $(RECORDED); do $(PYTHON) -m benchmarks.$$name --record || exit; done
	$(PYTHON) -m benchmarks.redis_clients --record --only kv-proxy,kvstore.redis,sentinel --fault 'kill -9,SIGSTOP,FAILOVER' --rounds 2
	$(MAKE) tables

soak:  ## half an hour of mixed load: does anything grow?
	$(PYTHON) -m benchmarks.soak
