"""Samples are charged to the library's innermost function."""

from emucoll.harness.scaling.profile.library.stacks import (
    KERNEL,
    NO_CALLER,
    count_by_function,
    has_kernel,
    main_caller,
    simplify,
)

START = "_start (emucoll-rank);__libc_start_main@@GLIBC_2.34 (libc.so.6);main (emucoll-rank)"
INIT = f"{START};pncclCommInitRank (libnccl-7f.so)"
SEND = "send (libemucoll-standin.so);__send (libc.so.6)"
SYSCALL = "do_syscall_64 ([kernel.kallsyms]);tcp_sendmsg ([kernel.kallsyms])"
FOLDED = {
    f"{INIT};ncclTopoPostset (libnccl-7f.so);ncclBuildRings (libnccl-7f.so)": 70,
    f"{INIT};ncclBuildRings (libnccl-7f.so);asm_exc_page_fault ([kernel.kallsyms])": 2,
    f"{INIT};socketProgressOpt (libnccl-7f.so);{SEND};{SYSCALL}": 20,
    f"{INIT};socketProgressOpt (libnccl-7f.so);{SEND}": 3,
    f"{INIT};qsort (libc-2.28.so);(anonymous namespace)::less (libnccl-7f.so)": 5,
    f"{START};ncclCommInitRank (libmine.so);operator new (libstdc++.so.6.0.30)": 7,
    "without a symbol ([unknown]);__memset_avx2 (libc.so.6)": 1,
    SYSCALL: 1,
}


def test_the_system_counts_for_its_caller() -> None:
    assert count_by_function(simplify(FOLDED, "libnccl-7f.so")) == {
        "ncclBuildRings": 72,
        "socketProgressOpt": 23,
        "(anonymous namespace)::less": 5,
        "ncclCommInitRank (libmine.so)": 7,
        NO_CALLER: 2,
    }


def test_a_stack_begins_in_the_library_and_has_one_frame_for_the_kernel() -> None:
    stacks = simplify(FOLDED, "libnccl-7f.so")
    assert stacks["pncclCommInitRank", "socketProgressOpt", *SEND.split(";"), KERNEL] == 20
    assert has_kernel(stacks)
    assert not has_kernel(simplify({INIT: 1}, "libnccl-7f.so"))


def test_the_main_caller_is_a_function_of_the_library() -> None:
    stacks = simplify(FOLDED, "libnccl-7f.so")
    assert main_caller(stacks, "ncclBuildRings") == "ncclTopoPostset"
    assert main_caller(stacks, "(anonymous namespace)::less") == "pncclCommInitRank"
    assert main_caller(stacks, "ncclCommInitRank (libmine.so)") is None
