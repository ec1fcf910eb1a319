"""Series of runs with real libraries, and their names."""

import pytest

from emucoll.harness import api
from emucoll.harness.spec.library import library_names
from emucoll.harness.spec.series import explain_real_switch, series_names


@pytest.mark.parametrize(
    "names",
    [
        {"/src/build/lib/libnccl_static.a": "libnccl_static.a"},
        {"/src/old/lib/libnccl.so": "old", "/src/new/lib/libnccl.so": "new"},
        {"lib/a.so": "a.so", "lib/b.so": "b.so"},
        {"build/libnccl.so": "build", "old/build/libnccl.so": "old/build"},
        {"a.so": "a.so", "./a.so": "./a.so"},
    ],
)
def test_libraries_are_named_by_what_differs(names: dict[str, str]) -> None:
    assert library_names(names.keys()) == names


def test_the_default_of_real_divides_a_series_and_that_is_explained() -> None:
    divided = api.specs(np=[64, 128], library="lib/a.so")
    assert [*series_names(tuple(divided)).values()] == ["a.so real all", "a.so real one"]
    assert explain_real_switch(divided) is not None
    one, every = (api.specs(np=[64, 128], library="a.so", real=real) for real in ("one", "all"))
    assert explain_real_switch(one) is None
    assert explain_real_switch([*one, *every]) is None
