# Every target makes what it needs: the first one creates .venv, later ones reuse it.
#
#   make demo          98,304 ranks: TCPStore formation, pipelined ring AllGather; result in out/demo,
#                      with a picture to open
#   make demo-nccl     the real NCCL as one rank among 98,304, without a GPU; result and page in out/demo-nccl
#   make nccl          fetches Debian's build of NCCL for --library, and prints its path (DEBIAN_SUITE=sid: a newer one;
#                      DEBIAN_MIRROR=URL on other systems than Debian)
#   make test          unit, conformance, agreement and command-line tests
#   make test-scale    thousands of ranks, and more cases of what `make test` checks (SCALE=ci: a bounded part)
#   make test-interop  against the real NCCL, PyTorch, torchft and Extra-P (SCALE=ci: likewise)
#   make test-cluster  several hosts as network namespaces, under Slurm and Ray; needs root (SCALE=ci: likewise)
#   make test-install  the oldest allowed dependencies, and installing from a ZIP; needs the package index (SCALE=ci: likewise)
#   make test-all      all of the above: every test, for hours
#   make lint          ruff (checks and format), mypy --strict, import-linter
#   make docs          builds the manual as a site in build/site, with MkDocs in strict mode
#   make reference     regenerates the pages in docs/reference from the code
#   make bench         emucoll beside C programs, SimPy and earlier commits, as ratios (most of an hour)
#   make clean         removes .venv and everything that was built or measured here
#
# PYTHON names the interpreter, EMUCOLL_CACHE the one folder for wheels and big downloads.

PYTHON ?= python3
SCALE ?= $(EMUCOLL_SCALE)
PYTEST_ARGS ?=
BENCH_ARGS ?=
export EMUCOLL_CACHE ?= $(HOME)/.cache/emucoll

VENV := .venv
BUILD := build/bench
PIP = $(VENV)/bin/python -m pip --disable-pip-version-check --cache-dir "$(EMUCOLL_CACHE)/pip"
INSTALL = $(PIP) install -qq -c constraints.txt
PYTEST = $(VENV)/bin/python -m pytest
FETCH_NCCL = $(VENV)/bin/python -m emucoll.harness.runtime.library.debian
IF_ANY = test $$? -eq 5  # pytest's exit code where the arguments leave it no test
SMALL_TESTS := tests --ignore tests/scale --ignore tests/interop --ignore tests/cluster --ignore tests/install
CC ?= cc
CFLAGS ?= -O2
WARNINGS := -std=gnu11 -Wall -Wextra

# Tests start emucoll thousands of times: it is compiled once, whatever the environment says.
test test-scale test-interop test-cluster test-install bench $(VENV)/.compiled: export PYTHONDONTWRITEBYTECODE =

.DELETE_ON_ERROR:
.PHONY: help demo demo-nccl nccl test test-all test-scale test-interop test-cluster test-install lint docs reference bench clean

help:
	@sed -n 's/^#   //p' Makefile

demo: $(VENV)/.installed
	$(VENV)/bin/emucoll run -np 98304 --formation tcpstore --allgather ring-pipelined --record-bytes 28 --out out/demo
	$(VENV)/bin/emucoll report out/demo

nccl: $(VENV)/.installed
	@$(FETCH_NCCL)

demo-nccl: $(VENV)/.installed
	library=$$($(FETCH_NCCL)) && $(VENV)/bin/emucoll run -np 98304 --library "$$library" --real one --out out/demo-nccl
	$(VENV)/bin/emucoll report out/demo-nccl

# In the order of their files: those of the command take longest, and no process may have them left at the end.
# Four processes fill two cores, since many tests wait for a deadline.
test: $(VENV)/.compiled
	$(PYTEST) -n 4 --dist loadfile --no-loadscope-reorder -m "not scale and not interop and not cluster and not install and not alone" $(PYTEST_ARGS) || $(IF_ANY)
	$(PYTEST) -m "alone and not scale" tests/cli tests/unit/net $(PYTEST_ARGS) || $(IF_ANY)

# The tests in tests/scale need the whole machine, so they run one at a time.
test-scale: $(VENV)/.compiled
ifneq ($(SCALE),ci)
	$(PYTEST) -o faulthandler_timeout=3600 -n 3 -m "scale and not alone" $(SMALL_TESTS) $(PYTEST_ARGS) || $(IF_ANY)
	$(PYTEST) -m "scale and alone" $(SMALL_TESTS) $(PYTEST_ARGS) || $(IF_ANY)
endif
	EMUCOLL_SCALE=$(SCALE) $(PYTEST) -o faulthandler_timeout=3600 -m scale tests/scale $(PYTEST_ARGS) || $(IF_ANY)

# The [interop] extra stays out: the tests fetch single wheels into EMUCOLL_CACHE and load libnccl from there.
test-interop: $(VENV)/.installed-dev
	EMUCOLL_SCALE=$(SCALE) $(PYTEST) -n 3 -o faulthandler_timeout=3600 -m interop tests/interop $(PYTEST_ARGS)

# Slurm comes from the system's packages (slurm-wlm, munge): its tests are skipped without.
test-cluster: $(VENV)/.installed-ray
	EMUCOLL_SCALE=$(SCALE) $(PYTEST) $(if $(filter ci,$(SCALE)),-n 3 --dist loadfile) -m cluster tests/cluster $(PYTEST_ARGS)

# EMUCOLL_OTHER_PYTHON names another interpreter to install into, such as the newest release.
test-install: $(VENV)/.installed-dev
	EMUCOLL_SCALE=$(SCALE) $(PYTEST) -o faulthandler_timeout=3600 -m install tests/install $(PYTEST_ARGS)

# One target after the other, also under -j, since some tests assert times. A failure does not hide later ones.
test-all:
	@failed=; for target in test test-scale test-interop test-cluster test-install; do \
	    $(MAKE) --no-print-directory SCALE= $$target || failed="$$failed $$target"; done; \
	test -z "$$failed" || { echo "failed:$$failed" >&2; exit 1; }

lint: $(VENV)/.installed-dev
	$(VENV)/bin/ruff check --output-format=concise .
	$(VENV)/bin/ruff format --check --quiet .
	$(VENV)/bin/mypy --strict
	$(VENV)/bin/lint-imports --no-logo

docs: $(VENV)/.installed-dev
	$(VENV)/bin/mkdocs build --strict

reference: $(VENV)/.installed-dev
	$(VENV)/bin/python -m docs.tools.reference

bench: $(BUILD)/ring_limit $(BUILD)/allgather_limit $(BUILD)/bare_connect $(BUILD)/98e21c2 $(BUILD)/bf5692b $(VENV)/.installed
	EMUCOLL_HISTORY=off $(VENV)/bin/python -m benchmarks.run $(BENCH_ARGS)

clean:
	rm -rf $(VENV) build dist out .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	find emucoll harness profiles tests -name __pycache__ -type d -prune -exec rm -rf {} +

$(VENV)/.created:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
	    echo "emucoll needs Python 3.11 or newer, and '$(PYTHON)' is not: try make PYTHON=python3.12" >&2; exit 1; }
	@echo "Creating $(VENV)" >&2
	@$(PYTHON) -m venv --clear $(VENV) || { \
	    echo "'$(PYTHON) -m venv' failed: on Debian and Ubuntu, install python3-venv" >&2; exit 1; }
	@touch $@

$(VENV)/.installed: pyproject.toml constraints.txt $(VENV)/.created
	@echo "Installing emucoll into $(VENV)" >&2
	@$(INSTALL) -e .
	@touch $@

$(VENV)/.installed-dev: pyproject.toml constraints.txt $(VENV)/.created
	@echo "Installing emucoll and its development tools into $(VENV)" >&2
	@$(INSTALL) --no-compile -e '.[dev]'  # half the time: what is imported is compiled then
	@touch $@ $(VENV)/.installed

$(VENV)/.installed-ray: $(VENV)/.installed-dev
	@echo "Installing Ray into $(VENV)" >&2
	@$(INSTALL) --no-compile -e '.[ray]'
	@touch $@

# The tests' processes start at the same time: what they need is compiled before, once and not by each.
$(VENV)/.compiled: tests/kernels.py emucoll/code_cache.py emucoll/machine_code.py emucoll/plans/local.py $(wildcard emucoll/engine/*.py emucoll/sim/*.py) $(VENV)/.installed-dev
	@echo "Compiling what the tests need" >&2
	@$(PYTEST) --collect-only -qq >/dev/null || true  # the tests will say why
	@$(VENV)/bin/python -m tests.kernels
	@touch $@

$(BUILD)/98e21c2 $(BUILD)/bf5692b:
	@mkdir -p $(@D)
	git archive --prefix=$(@F)/ $(@F) | tar -x -C $(@D)

$(BUILD)/%: benchmarks/%.c benchmarks/loopback.h
	@mkdir -p $(@D)
	$(CC) $(WARNINGS) $(CFLAGS) -o $@ $<
