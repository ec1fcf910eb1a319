"""What every test may ask for, and how hypothesis behaves on a shared machine.

Nothing here starts anything.
"""

import gc
import os
import re
import signal
from collections.abc import Generator
from fnmatch import translate
from pathlib import Path

import pytest
from hypothesis import settings

# Examples share cores with running ranks: how long one takes says nothing about it. CI repeats the
# same examples.
settings.register_profile("shared", deadline=None, derandomize="CI" in os.environ, print_blob=True)
settings.load_profile("shared")

# Started in the background, tests inherit that Ctrl-C (a shell's &) or SIGHUP (nohup) is ignored,
# and so would the commands whose reaction to these signals they test.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    # Unlike SIG_IGN, a handler is not inherited by the programs that tests start.
    signal.signal(signal.SIGHUP, lambda *_: None)

# The commands of tests neither add to the developer's history nor read it.
os.environ.update(EMUCOLL_HISTORY="off", EMUCOLL_STATE=os.devnull)

collect_ignore = ["released"]
"""Tests of users are among what is there: `cli/test_released.py` runs them."""
PLACES = {
    "alone": ("cli/", "scale/", "unit/net/"),
    "interop": ("interop/",),
    "cluster": ("cluster/",),
    "install": ("install/",),
}
"""Where tests of these markers are: the Makefile looks nowhere else for them."""
BROAD = (
    "agreement/test_clients.py::test_each_phase_takes_each_rank_as_long[[]*-costs2]",
    "agreement/test_clients.py::test_each_phase_takes_each_rank_as_long[[]129-*",
    "agreement/test_counts.py::*-257-28-*",
    "agreement/test_counts.py::test_every_count_with_several_roots[[]*-257-1]",
    "agreement/test_counts.py::test_every_count_with_several_roots[[]late-*-257-16]",
    "agreement/test_ft.py::test_both_worlds_do_the_same[[]faults0-*",
    "agreement/test_ft.py::test_both_worlds_do_the_same[[]faults1-strict]",
    "agreement/test_ft.py::test_both_worlds_do_the_same[[]faults2-torchft]",
    "agreement/test_groups.py::test_a_grid_of_groups[[]split*",
    "agreement/test_groups.py::test_restarts[[]nccl-*root*",
    "agreement/test_matrix.py::test_a_run[[]*-1-*",
    "agreement/test_matrix.py::test_a_run[[]*-64-1048576]",
    "agreement/test_plans.py::test_a_whole_initialization[[]*-1]",
    "agreement/test_plans.py::test_a_whole_initialization[[]*multiroot-*",
    "agreement/test_plans.py::test_a_whole_initialization[[]nccl-2.2[378]*-2]",
    "agreement/test_plans.py::test_pytorch_fetches_every_roots_id[[]129-None]",
    "agreement/test_plans.py::test_pytorch_fetches_every_roots_id[[]40-7]",
    "agreement/test_plans.py::test_the_first_steps_of_each_allgather[[]ncclx*",
    "agreement/test_projection.py::test_a_seed_repeats_and_low_is_below_high",
    "agreement/test_projection.py::test_a_size_has_its_interval_whatever_else_is_asked_for",
    "agreement/test_projection.py::test_draws_at_few_ranks_say_what_draws_at_many_do[[]nccl*",
    "agreement/test_rounds.py::test_rounds_take_as_long_as_events[[]257-28-0.0001*",
    "agreement/test_three_ways.py::test_all_three_send_the_same[[]257-28-ring-bidir*",
    "agreement/test_three_ways.py::test_all_three_send_the_same[[]257-28-ring]",
    "cli/test_calibrate.py::test_few_ranks_are_calibrated_too",
    "cli/test_program_tools.py::test_check_names_the_line_in_an_imported_module",
    "cli/test_check.py::test_a_base_that_cannot_run",
    "cli/test_check.py::test_work_that_there_was_not[[]baseline]",
    "cli/test_corrupt.py::test_a_flipped_byte_goes_the_way_of_dissemination[[]f*",
    "cli/test_corrupt.py::test_a_flipped_byte_is_found_wherever_it_goes[[]ring-*-last-*",
    "cli/test_differences.py::test_a_message_more_is_worse",
    "cli/test_ett.py::test_what_a_plan_takes_is_projected",
    "cli/test_faults.py::test_a_rank_that_never_starts[[]nccl-multiroot-*",
    "cli/test_faults.py::test_a_rank_that_never_starts[[]tcpstore-*-5]",
    "cli/test_ft.py::test_what_isolation_is_worth_at_98304_gpus",
    "cli/test_own.py::test_ones_own_choice_of_roots",
    "cli/test_profile.py::test_the_table_begins_with_the_verdict",
    "cli/test_profile.py::test_what_was_measured_is_told_when_it_is_interrupted[[]512]",
    "cli/test_project.py::test_the_table",
    "cli/test_project.py::test_without_draws_there_is_no_interval",
    "cli/test_public_faults.py::test_uneven_hosts[[]nccl-2.22.3-*",
    "cli/test_results.py::test_ipv6[[]*-64]",
    "cli/test_results.py::test_what_several_roots_did_is_one_sum[[]300-None]",
    "cli/test_results.py::test_what_several_roots_did_is_one_sum[[]5-5]",
    "cli/test_sweep.py::test_a_file_says_the_same",
    "cli/test_sweep.py::test_one_that_fails_does_not_stop_the_others",
    "cli/test_validate.py::test_a_formation_of_ones_own_is_checked_and_then_projected",
    "cli/test_virtual.py::test_what_only_delays_does_not_break[[]link=0-3*",
    "interop/test_growth_laws.py::test_laws_are_right_at_least_as_often_as_extra_ps[[][2-5]]",
    "scale/test_scale.py::test_a_late_rank_delays_and_does_not_break[[]tcpstore]",
    "scale/test_scale.py::test_a_plan_of_all_ranks[[]nccl-*",
    "scale/test_scale.py::test_a_whole_initialization_of_512[[]ncclx]",
    "scale/test_scale.py::test_all_ranks_gather_all_records[[]120-tcpstore]",
    "scale/test_scale.py::test_all_ranks_gather_all_records[[]28-nccl-root*",
    "scale/test_scale.py::test_charged_work_grows_as_n_squared[[]rest*",
    "scale/test_scale.py::test_formation_takes_about_as_long_each_time[[]nccl-root]",
    "scale/test_scale.py::test_groups_of_4096[[]new]",
    "scale/test_scale.py::test_the_first_steps_of_a_plan[[]ncclx]",
    "scale/test_scale.py::test_three_restarts_in_a_row[[]tcpstore]",
    "unit/programs/test_programs.py::test_locks_pass_cpythons_own_tests",
    "unit/scaling/compare/test_significance.py::test_how_often_chance_is_taken_for_a_difference",
    "unit/results/analysis/test_growth.py::test_the_predicted_range_covers_the_truth[[]3*",
    "unit/scaling/check/test_trees.py::test_each_run_sees_its_own_cores_alone",
    "unit/runtime/preflight/test_properties.py::test_every_rank_has_a_place_within_the_limits",
    "unit/sim/test_path.py::test_a_plan_is_blamed_alike_in_rounds_and_event_by_event[[]False-nccl*",
)
"""What takes long and is much as others are. It counts as `broad`, as what is marked so does: `make
test` runs the others, and `make test-scale` and `make test-all` run these.
"""
FIRST_FILES = ("tests/unit/test_architecture.py", "tests/unit/test_build.py")
"""Slow files that would come last by their names, when the other processes have nothing left."""
_is_broad = re.compile("|".join(map(translate, BROAD))).match  # each process asks it of every test


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Modules and collected tests stay to the end, so the garbage collector need not search them,
    neither now nor during the tests. What tests leave behind is collected as usual.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()  # so that what an import has leaked is still reported
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Broad tests are scale tests, but for the bounded run. Who is somewhere else than the Makefile
    looks would never run.
    """
    items.sort(key=lambda item: not item.nodeid.startswith(FIRST_FILES))
    for item in items:
        name = item.nodeid.removeprefix("tests/")
        for marker, folders in PLACES.items():
            if item.get_closest_marker(marker) is not None and not name.startswith(folders):
                raise pytest.UsageError(f"{item.nodeid} is marked {marker}: expected in {folders}")
        if _is_broad(name):
            item.add_marker(pytest.mark.broad)
        if item.get_closest_marker("broad") is not None:
            item.add_marker(pytest.mark.scale)
            if os.environ.get("EMUCOLL_SCALE") == "ci":
                item.add_marker(pytest.mark.skip(reason="others of its kind are run"))


@pytest.fixture(scope="session")
def repository() -> Path:
    """The checkout's top folder."""
    return Path(__file__).resolve().parent.parent


@pytest.fixture(scope="session")
def cache_folder() -> Path:
    """The one folder for wheels and big downloads, kept between runs."""
    named = os.environ.get("EMUCOLL_CACHE")
    folder = Path(named) if named else Path.home() / ".cache" / "emucoll"
    folder.mkdir(parents=True, exist_ok=True)
    return folder


@pytest.fixture(scope="session")
def bounded_scale() -> bool:
    """Whether scale tests run a part that suits CI (EMUCOLL_SCALE=ci) instead of everything."""
    return os.environ.get("EMUCOLL_SCALE") == "ci"
