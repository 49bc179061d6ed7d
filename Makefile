# `make demo` and `make test` need only Python 3.13 or newer and make: both create .venv first if it is missing or out of date.
# Pass options through ARGS, as in make test ARGS="tests/ops -k sigmoid". CONTRIBUTING.md describes the targets that
# `make help` does not list.

ARGS ?=
NAME ?=
SEEDS ?= 3
SINCE ?= HEAD
# These cover the mathematics, settings, rendering, sampling, checkpoints, and a short run of every algorithm.
QUICK = tests/test_architecture.py tests/config/test_resolve.py tests/config/test_recipes.py tests/ops tests/algorithms/test_golden.py \
	tests/data/rendering/test_render.py tests/rollout/engines/test_native.py tests/training/test_checkpoint.py tests/end_to_end/test_train.py
# These train many whole runs each. `make test-long` runs them, so that `make test` stays short.
LONG = tests/released tests/apps/studio/test_pages.py tests/apps/studio/test_corrections.py tests/apps/voting/test_pairs.py tests/devices/test_rehearsals.py tests/devices/test_memory_cap.py \
	$(addprefix tests/end_to_end/test_,advice.py agents.py episodes_and_distillation.py first_run.py same_run.py selection.py) \
	tests/images/test_parity.py tests/images/test_runs.py tests/models/test_expert_adapters.py tests/training/test_sharded_adapters.py \
	$(addprefix tests/run/,cost/test_cost.py afterwards/test_fork.py settings/test_identity.py) \
	$(addprefix tests/run/interventions/,test_retention.py test_steering_scale.py)
# The tests of a file run in one process, because they share fixtures.
PYTEST = .venv/bin/python -m pytest -n 2 --dist loadfile --no-loadscope-reorder

.DEFAULT_GOAL := help
.PHONY: help environment demo test test-long quick test-changed slow test-devices census selftest lint docs bench clean \
	check wheel demo-world demo-seeds test-envs test-model test-installed test-newest test-lowest test-vllm fuzz chaos mutants peers

help: ## list the main targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' Makefile

environment: ## create or update .venv (PYTHON=python3.13 chooses the interpreter)
	@bash scripts/environment

demo: ## run RLHF on a small chat model, as `fairlead demo rlhf` does
	@bash scripts/environment demo
	.venv/bin/fairlead demo rlhf $(ARGS)

test: environment ## run the tests, except for the long and the slow ones
	$(PYTEST) $(addprefix --ignore=,$(LONG)) $(ARGS)

test-long: environment
	$(PYTEST) $(LONG) $(ARGS)

quick: environment ## run a sample of the tests in about a minute
	.venv/bin/python -m pytest -n 2 $(QUICK) $(ARGS)

test-changed: environment ## run the tests of the files that changed (SINCE=HEAD)
	.venv/bin/python -m pytest -n 2 $$(.venv/bin/python scripts/changed_tests.py $(SINCE)) $(ARGS)

slow: environment test-envs test-model ## run the slow tests; if interrupted, the same command resumes
	.venv/bin/python -m pytest -n 2 --dist worksteal -m slow --resume=.pytest_cache/slow-passed $(ARGS)

test-devices: environment ## test simulated GPUs, Macs, Windows and clusters, and compile attention for four GPUs
	@bash scripts/beside triton triton==3.7.1
	.venv/bin/python -m pytest -n 2 -m "" tests/devices $(ARGS)

census: environment ## train, sample and merge every model type of transformers, and update the manual's table
	OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1 .venv/bin/python -m tests.census --write --gpu-packages $(ARGS)

selftest: environment ## check that the trainers converge to known optima
	.venv/bin/fairlead selftest $(ARGS)

lint: environment ## check style, formatting and types
	@bash scripts/check ruff format types

docs: ## build the manual as a site in build/site, and check its links
	@bash scripts/site/build

bench: environment ## run a benchmark, such as NAME=speed; without NAME, list them
	@bash scripts/bench "$(NAME)" $(ARGS)

clean: ## remove the environments, caches and build results, but not runs/
	rm -rf .venv .venv.lock .venv-* benchmarks/peers/.venv* build dist .pytest_cache .ruff_cache .hypothesis
	find src tests -name __pycache__ -type d -prune -exec rm -rf {} +

check: environment
	@bash scripts/check

wheel:
	@bash scripts/wheel

demo-world: environment
	.venv/bin/fairlead demo $(ARGS)

demo-seeds: environment
	.venv/bin/fairlead demo --seed 10 --seeds $(SEEDS) $(ARGS)

test-envs: environment
	@bash scripts/beside transformers-4 'transformers==4.57.*'
	@bash scripts/beside lm-eval lm-eval==0.4.13
	@bash scripts/beside agents openai-agents==0.30.0 openenv==0.10.0 langchain==1.7.1 langchain-openai==1.8.11 \
		'pydantic-ai-slim[openai]==2.85.0' smolagents==1.26.2

# The tests run offline, so the chat model that some of them train must be in the cache.
test-model: environment
	@.venv/bin/python -c 'from benchmarks.common.inputs import real_model; real_model()'

test-installed:
	@bash scripts/test-installed $(ARGS)

test-newest:
	@bash scripts/test-versions newest $(ARGS)

test-lowest:
	@bash scripts/test-versions lowest $(ARGS)

test-vllm: environment test-model
	@bash scripts/vllm released
	.venv-vllm-released/bin/python -m pytest -m "" tests/rollout/vllm/test_vllm.py tests/rollout/vllm/test_vllm_interface.py $(ARGS)
	@bash scripts/vllm
	.venv-vllm/bin/python -m pytest -m "" tests/rollout/vllm/test_vllm.py tests/real_model/test_vllm.py $(ARGS)
	.venv/bin/python -m pytest -m "" tests/readers -k vllm

fuzz: environment
	.venv/bin/python -m pytest -n 2 -m slow tests/fuzz $(ARGS)

chaos: environment
	OMP_NUM_THREADS=1 .venv/bin/python -m tests.chaos $(ARGS)

mutants: environment
	.venv/bin/python -m tests.mutants $(ARGS)

peers: environment
	@bash scripts/peers
