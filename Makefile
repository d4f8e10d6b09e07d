# Everything here works from nothing but make and Python: the first target that needs it makes .venv.

PYTHON ?= $(or $(shell for python in python3.11 python3.12 python3.13; do \
  $$python -c pass 2>/dev/null && echo $$python && break; done),python3)
VENV := .venv
BIN := $(VENV)/bin
PREFIX ?= $(HOME)/.edgecache
ARGS ?=
SEEDS ?= 200
MINUTES ?= 60
CIFAR10 ?=

# The CPU build of torch, pinned: on Linux the package index's own torch brings several GB of CUDA libraries that an edge
# device has no use for, on Arm too. `+cpu` names the build that lacks them; where pip is not set up to find it, it comes from
# PyTorch's own index.
TORCH := torch==2.13.0
TORCH_INDEX := https://download.pytorch.org/whl/cpu
PIP := pip install --quiet --disable-pip-version-check
INSTALL := $(BIN)/$(PIP)

# Said before minutes are spent on torch.
IS_RECENT = @$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
  { echo "$(PYTHON) is no Python 3.11 or later: docs/install.md says how to bring one along"; exit 1; }

.DEFAULT_GOAL := help
.PHONY: help install demo test test-vllm soak soak-memory agreement lint format bench bench-restart clean

help:  ## list the targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## */\1\t/' | expand -t 12

$(VENV)/encodes: pyproject.toml setup.py $(wildcard protocol/_*.[ch]) Makefile
	$(IS_RECENT)
	$(PYTHON) -m venv $(VENV)
	$(INSTALL) '$(TORCH)+cpu' || $(INSTALL) '$(TORCH)' --index-url $(TORCH_INDEX)
	$(INSTALL) --editable '.[encoder]'
	@touch $@

$(VENV)/ready: $(VENV)/encodes
	$(INSTALL) --editable '.[dev]'
	@touch $@

install:  ## edgecache's commands for good, in ~/.edgecache (PREFIX=DIR: there)
	$(IS_RECENT)
	$(PYTHON) -m venv $(PREFIX)
	$(PREFIX)/bin/$(PIP) '$(TORCH)+cpu' 2>/dev/null || $(PREFIX)/bin/$(PIP) '$(TORCH)' --index-url $(TORCH_INDEX)
	$(PREFIX)/bin/$(PIP) '.[encoder]'
	@echo 'Installed. Now, and in each new terminal: . $(PREFIX)/bin/activate'

demo: $(VENV)/encodes  ## three nodes on this machine share the features of real photographs (ARGS=--exit: and stop)
	$(BIN)/python -m edgecache.client.cli.demo $(ARGS)

test: $(VENV)/ready  ## every test, as many at once as there are cores
	$(BIN)/python -m pytest --numprocesses auto --dist loadgroup $(ARGS)

soak: $(VENV)/ready  ## what takes minutes: SEEDS=N random days on virtual time, a writer killed two hundred times
	$(BIN)/edgecache-sim soak --seeds $(SEEDS)
	$(BIN)/python -m pytest -m soak $(ARGS)

soak-memory: $(VENV)/ready  ## two real nodes under mixed load for MINUTES=60: do memory and descriptors stay what they are?
	$(BIN)/python -m tests.bench.mixed_load --minutes $(MINUTES) $(ARGS)

$(VENV)/vllm/ready: tests/system/vllm_environment.sh
	rm -rf $(VENV)/vllm
	sh $< $(VENV)/vllm $(PYTHON)
	@touch $@

test-vllm: $(VENV)/vllm/ready  ## a real vLLM on this CPU, with a tiny model made on the spot: minutes, and 3.5 GB the first time
	$(VENV)/vllm/bin/python -m pytest tests/system/test_vllm.py $(ARGS)

lint: $(VENV)/ready  ## ruff, mypy --strict, and the dependency rule
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache

format: $(VENV)/ready  ## let ruff format and sort
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

bench: $(VENV)/ready  ## measure what docs/benchmarks.md says, and write it (CIFAR10=FILE.npz: edgecache/tiny's table too)
	$(if $(CIFAR10),$(BIN)/python -m tests.bench.encoders tiny --images $(CIFAR10) --keep $(VENV)/bench-tiny)
	$(BIN)/python -m tests.bench $(ARGS)

bench-restart: $(VENV)/ready  ## a node's hit ratio before and after a restart (ARGS=--kill: by SIGKILL)
	$(BIN)/python -m tests.bench.restart $(ARGS)

agreement: $(VENV)/ready  ## the same requests through five real processes and through the simulation, side by side
	$(BIN)/python -m tests.bench.agreement $(ARGS)

clean:  ## remove what the targets made
	rm -rf $(VENV) build dist *.egg-info protocol/*.so .mypy_cache .ruff_cache .pytest_cache .hypothesis
