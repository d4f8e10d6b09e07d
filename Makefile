# Only make and Python are required. The first target that needs .venv creates it.

PYTHON ?= $(or $(shell for python in python3.11 python3.12 python3.13; do \
  $$python -c pass 2>/dev/null && echo $$python && break; done),python3)
VENV := .venv
BIN := $(VENV)/bin
PREFIX ?= $(HOME)/.edgecache
ARGS ?=
SEEDS ?= 200
MINUTES ?= 60

# The CPU build of torch, pinned: on Linux the package index's own torch brings several GB of CUDA libraries that an edge
# device has no use for, on Arm too. `+cpu` names the build that lacks them; where pip is not set up to find it, it comes from
# PyTorch's own index.
TORCH := torch==2.13.0
TORCH_INDEX := https://download.pytorch.org/whl/cpu
PIP := pip install --quiet --disable-pip-version-check
INSTALL := $(BIN)/$(PIP)

# Fail before spending minutes installing torch.
IS_RECENT = @$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
  { echo "$(PYTHON) is older than Python 3.11. See docs/install.md for ways to install a newer one."; exit 1; }

.DEFAULT_GOAL := help
.PHONY: help install demo test test-vllm soak soak-memory agreement lint format bench bench-restart clean

help:  ## list the targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## */\1\t/' | expand -t 12

$(VENV)/encodes: pyproject.toml setup.py $(wildcard protocol/_*.[ch] encoder/native/*.[ch]) Makefile
	$(IS_RECENT)
	$(PYTHON) -m venv $(VENV)
	$(INSTALL) '$(TORCH)+cpu' || $(INSTALL) '$(TORCH)' --index-url $(TORCH_INDEX)
	$(INSTALL) --editable '.[encoder]'
	@touch $@

$(VENV)/ready: $(VENV)/encodes
	$(INSTALL) --editable '.[dev]'
	@touch $@

install:  ## install the commands in ~/.edgecache (or PREFIX=DIR)
	$(IS_RECENT)
	$(PYTHON) -m venv $(PREFIX)
	$(PREFIX)/bin/$(PIP) '$(TORCH)+cpu' 2>/dev/null || $(PREFIX)/bin/$(PIP) '$(TORCH)' --index-url $(TORCH_INDEX)
	$(PREFIX)/bin/$(PIP) '.[encoder]'
	@echo 'Installed. Now, and in each new terminal: . $(PREFIX)/bin/activate'

demo: $(VENV)/encodes  ## run three local nodes that share features of real photographs (ARGS=--exit stops afterward)
	$(BIN)/python -m edgecache.client.cli.demo $(ARGS)

test: $(VENV)/ready  ## run the tests on all cores
	$(BIN)/python -m pytest --numprocesses auto --dist loadgroup $(ARGS)

soak: $(VENV)/ready  ## run the slow fault-injection tests (SEEDS=N)
	$(BIN)/edgecache-sim soak --seeds $(SEEDS)
	$(BIN)/python -m pytest -m soak $(ARGS)

soak-memory: $(VENV)/ready  ## check two loaded nodes for memory and descriptor leaks (MINUTES=60)
	$(BIN)/python -m tests.bench.mixed_load --minutes $(MINUTES) $(ARGS)

$(VENV)/vllm/ready: tests/system/vllm_environment.sh
	rm -rf $(VENV)/vllm
	sh $< $(VENV)/vllm $(PYTHON)
	@touch $@

test-vllm: $(VENV)/vllm/ready  ## test against a real vLLM on the CPU (installs 3.5 GB the first time)
	$(VENV)/vllm/bin/python -m pytest tests/system/test_vllm.py $(ARGS)

lint: $(VENV)/ready  ## run ruff, mypy and import-linter
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache

format: $(VENV)/ready  ## format the code and sort imports
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

bench: $(VENV)/ready  ## run the benchmarks and update docs/benchmarks.md
	$(BIN)/python -m tests.bench.miss
	$(BIN)/python -m tests.bench $(ARGS)

bench-restart: $(VENV)/ready  ## measure the hit ratio across a restart (ARGS=--kill uses SIGKILL)
	$(BIN)/python -m tests.bench.restart $(ARGS)

agreement: $(VENV)/ready  ## compare the simulator with five real nodes
	$(BIN)/python -m tests.bench.agreement $(ARGS)

clean:  ## remove .venv and build artifacts
	rm -rf $(VENV) build dist *.egg-info protocol/*.so encoder/native/*.so .mypy_cache .ruff_cache .pytest_cache .hypothesis
