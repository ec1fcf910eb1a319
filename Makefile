# Every target makes what it needs: the first one creates .venv, later ones reuse it.
#
#   make demo          98,304 ranks form their ring through a store, and run the two-way AllGather. The profile of
#                      NCCL's own start-up then shows why that matters. Both write a page below out/
#   make demo-nccl     the real NCCL as one rank among 98,304, without a GPU; result and page in out/demo-nccl.
#                      Then all 98,304 ranks and the real root form their ring, which needs about 5 GiB of memory
#   make nccl          fetches Debian's build of NCCL for --library, and prints its path (DEBIAN_SUITE=sid: a newer one;
#                      DEBIAN_MIRROR=URL on other systems than Debian)
#   make test          the quick tests: every module, sockets against virtual time, and every command
#   make test-ci       the tests that CI adds: 98,304 ranks, the real NCCL and PyTorch, several hosts
#   make test-all      every test, and `make lint`. PART=3 runs only the third of 8 parts
#   make test-scale    the slower tests that need nothing but this checkout
#   make test-interop  against the real NCCL, PyTorch, torchft and Extra-P
#   make test-cluster  several hosts as network namespaces, under Slurm and Ray; needs root
#   make test-install  the oldest allowed dependencies, other Pythons, and installing from a ZIP; needs the package index
#                      With SCALE=ci, these four run only the tests that CI runs.
#   make gates         emucoll check of emucoll itself, against its baseline and against the merge base (or BASE=REF)
#   make lint          ruff (checks and format), mypy --strict, import-linter
#   make docs          builds the manual as a site in build/site, with MkDocs in strict mode
#   make reference     regenerates the pages in docs/reference from the code
#   make bench         emucoll beside C programs, SimPy and an earlier commit, as ratios (most of an hour)
#   make clean         removes .venv and everything that was built or measured here
#
# PYTHON names the interpreter, EMUCOLL_CACHE the one folder for wheels and big downloads.

PYTHON ?= python3
SCALE ?= $(EMUCOLL_SCALE)
PYTEST_ARGS ?=
PARTS := 8
PART ?=
BASE ?=
BENCH_ARGS ?=
export EMUCOLL_CACHE ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/emucoll

VENV := .venv
BUILD := build/bench
PIP = $(VENV)/bin/python -m pip --disable-pip-version-check --cache-dir "$(EMUCOLL_CACHE)/pip"
INSTALL = $(PIP) install -qq --no-compile -c constraints.txt
PYTEST = $(VENV)/bin/python -m pytest
FETCH_NCCL = $(VENV)/bin/emucoll-fetch-nccl
# 5 is pytest's exit code where the arguments leave it no test.
IF_ANY = test $$? -eq 5
SELF_CONTAINED_TESTS := tests --ignore tests/interop --ignore tests/cluster --ignore tests/install
QUICK_TESTS := $(SELF_CONTAINED_TESTS) --ignore tests/scale
SLOW_TIERS = $(if $(filter ci,$(SCALE)),ci and not full,ci or full)
DISTRIBUTION = --dist worksteal
CC ?= cc
CFLAGS ?= -O2
WARNINGS := -std=gnu11 -Wall -Wextra

# Python compiles each module once, at its first import, whatever the environment says. That takes
# half as long as letting pip compile all of them.
demo demo-nccl test test-ci test-all test-scale test-interop test-cluster test-install gates bench $(VENV)/.compiled: export PYTHONDONTWRITEBYTECODE =

.DELETE_ON_ERROR:
.PHONY: help demo demo-nccl nccl test test-ci test-all test-scale test-interop test-cluster test-install gates lint docs reference bench clean

help:
	@sed -n 's/^#   //p' Makefile

# $(call show_verdict,ARGUMENTS,FILE) keeps all tables in FILE, and prints the verdict that follows them.
# Only a terminal gets the progress.
define show_verdict
@echo "emucoll $(1)"
@mkdir -p $(dir $(2))
@{ test -t 2 || exec 2>&1; $(VENV)/bin/emucoll $(1); } > $(2) || { cat $(2); exit 1; }
@sed -En '/^# (OK|verdict) /,$$ s/^# ?//p' $(2)
endef

demo: $(VENV)/.installed
	@echo "1. Like Meta's NCCLX, 98,304 ranks find each other through a store, and run a two-way AllGather."
	$(call show_verdict,run -np 98304 --formation tcpstore --allgather ring-bidir-pipelined --out out/demo,out/demo.txt)
	@$(VENV)/bin/emucoll report --quiet out/demo > /dev/null
	@echo
	@echo "2. NCCL 2.22.3 has a single root and a one-way ring. Its profile shows what they cost."
	$(call show_verdict,profile --plan nccl-2.22.3 --out out/demo-profile,out/demo-profile.txt)
	@echo
	@echo "Open out/demo/report.html for the run, and out/demo-profile/report.html for the flame graph."

nccl: $(VENV)/.installed
	@$(FETCH_NCCL)

demo-nccl: $(VENV)/.installed
	library=$$($(FETCH_NCCL)) && $(VENV)/bin/emucoll run -np 98304 --library "$$library" --real one --out out/demo-nccl
	$(VENV)/bin/emucoll report out/demo-nccl
	library=$$($(FETCH_NCCL)) && $(VENV)/bin/emucoll run -np 98304 --library "$$library" --real bootstrap --allgather none

# $(call run_tests,PATHS,MARKERS) runs the tests that need the machine to themselves, and then the others side by side.
# The former fail more often, so their result comes first. Four processes fill two cores, since many tests wait for a deadline.
define run_tests
@failed=0; \
$(PYTEST) -m "($(2)) and alone" $(1) $(call report,alone) $(PYTEST_ARGS) || $(IF_ANY) || failed=1; \
$(PYTEST) -n 4 $(DISTRIBUTION) -m "($(2)) and not alone" $(1) $(call report,shared) $(PYTEST_ARGS) || $(IF_ANY) || failed=1; \
exit $$failed
endef

test: $(VENV)/.compiled
	$(PYTEST) -n 3 --dist worksteal -m "not ci and not full" $(QUICK_TESTS) $(PYTEST_ARGS) || $(IF_ANY)

# With a file in one process, the runs that its tests share are made only once. The full tier has
# files that are too long for that.
test-ci: DISTRIBUTION = --dist loadfile --no-loadscope-reorder
test-ci: $(VENV)/.compiled
	$(call run_tests,tests,ci and not full)

# `python -m tests.parts` reads the durations of a whole run from these reports. Only the legacy format names a test's file.
test-all: report = $(if $(PART),,--junit-xml build/tests/$(1).xml -o junit_family=legacy)
test-all: lint $(VENV)/.compiled $(VENV)/.installed-ray
	$(call run_tests,tests -rfEs $(if $(PART),--part $(PART)/$(PARTS)),ci or not ci)

test-scale: $(VENV)/.compiled
	$(call run_tests,$(SELF_CONTAINED_TESTS),$(SLOW_TIERS))

# The [interop] extra stays out: the tests fetch single wheels into EMUCOLL_CACHE and load libnccl from there.
test-interop: $(VENV)/.installed-dev
	$(call run_tests,tests/interop,$(SLOW_TIERS))

# Slurm comes from the system's packages (slurm-wlm, munge): its tests are skipped without.
test-cluster: $(VENV)/.installed-ray
	$(call run_tests,tests/cluster,$(SLOW_TIERS))

# EMUCOLL_OTHER_PYTHON names another interpreter to install into, such as the newest release.
test-install: $(VENV)/.installed-dev
	$(call run_tests,tests/install,$(SLOW_TIERS))

# The baseline also catches a regression that came in before the previous commit.
gates: $(VENV)/.compiled
	$(VENV)/bin/emucoll check profiles/checks/premerge.toml --inconclusive pass --quiet
	$(VENV)/bin/python .ci/gates.py profiles/checks/premerge.toml $(BASE)

lint: $(VENV)/.installed-dev
	$(VENV)/bin/ruff check --output-format=concise .
	$(VENV)/bin/ruff format --check --quiet .
	$(VENV)/bin/mypy --strict
	$(VENV)/bin/lint-imports --no-logo

docs: $(VENV)/.installed-dev
	$(VENV)/bin/mkdocs build --strict

reference: $(VENV)/.installed-dev
	$(VENV)/bin/python -m docs.tools.reference

bench: $(BUILD)/ring_limit $(BUILD)/allgather_limit $(BUILD)/formation_limit $(BUILD)/0a02cfc7 $(VENV)/.installed-dev
	EMUCOLL_HISTORY=off $(VENV)/bin/python -m benchmarks.run $(BENCH_ARGS)

clean:
	rm -rf $(VENV) build dist out .hypothesis .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	find emucoll harness profiles tests -name __pycache__ -type d -prune -exec rm -rf {} +

$(VENV)/.created:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || { \
	    echo "emucoll needs Python 3.14 or newer, and '$(PYTHON)' is not: try make PYTHON=python3.14" >&2; exit 1; }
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
	@$(INSTALL) -e '.[dev]'
	@touch $@ $(VENV)/.installed

$(VENV)/.installed-ray: $(VENV)/.installed-dev
	@echo "Installing Ray into $(VENV)" >&2
	@$(INSTALL) -e '.[ray]'
	@touch $@

# The tests' processes start at the same time: what they need is compiled before, once and not by each.
# If the collection fails, the tests will say why.
$(VENV)/.compiled: tests/kernels.py emucoll/code_cache.py emucoll/compiler.py emucoll/libc.py emucoll/machine_code.py emucoll/plans/local.py $(wildcard emucoll/engine/*.py emucoll/sim/*.py) $(VENV)/.installed-dev
	@echo "Compiling what the tests need" >&2
	@$(PYTEST) --collect-only -qq >/dev/null & \
	$(VENV)/bin/python -m tests.kernels; status=$$?; wait; exit $$status
	@touch $@

$(BUILD)/0a02cfc7:
	@mkdir -p $(@D)
	git archive --prefix=$(@F)/ $(@F) | tar -x -C $(@D)

$(BUILD)/%: benchmarks/%.c benchmarks/loopback.h
	@mkdir -p $(@D)
	$(CC) $(WARNINGS) $(CFLAGS) -o $@ $<
