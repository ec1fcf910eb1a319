"""Describes what all ranks of a script do with files."""

from collections.abc import Iterator, Sequence

from emucoll.harness.formatting import format_bytes, format_duration, join_words, pluralize
from emucoll.harness.report.model import Block, Table, Text
from emucoll.harness.results.script import ScriptResult, ScriptStorage

_NOTICEABLE_BYTES, _NOTICEABLE_CALLS = 1 << 20, 1000
_NAMED_LINES = 2


def describe_storage(script: ScriptResult, nranks: int) -> list[str]:
    """Return the totals and the lines that matter most, unless the job hardly uses files."""
    shared = [row for row in script.storage if not row.is_local]
    local = [row for row in script.storage if row.is_local]
    texts = []
    if _is_noticeable(shared):
        texts.append(f"On shared storage, the job {_describe_work(shared)}.")
        notable = [row for row in shared if _is_noticeable([row])]
        crowded = [row for row in notable[_NAMED_LINES:] if row.same_file or row.same_folder]
        named = [*notable[:_NAMED_LINES], *crowded[:_NAMED_LINES]]
        texts += (_describe_line(row, nranks) for row in named)
    if _is_noticeable(local) and any(row.read_bytes + row.written_bytes for row in local):
        texts.append(f"In the hosts' own folders, the job {_describe_work(local)}.")
    mapping = max(script.storage, key=lambda row: row.mapped_bytes, default=None)
    if mapping is not None and mapping.mapped_bytes >= _NOTICEABLE_BYTES:
        texts.append(
            f"At {mapping.full_location}, the job maps {format_bytes(mapping.mapped_bytes)} of "
            "files. What it reads of them is not seen, and takes no time here."
        )
    if texts and len(script.real_ranks) < nranks:
        texts.append(
            f"These totals are estimated from {pluralize(len(script.real_ranks), 'rank')}."
        )
    return texts


def _is_noticeable(rows: Sequence[ScriptStorage]) -> bool:
    nbytes = sum(row.read_bytes + row.written_bytes for row in rows)
    calls = sum(row.opens + row.metadata_calls for row in rows)
    return nbytes >= _NOTICEABLE_BYTES or calls >= _NOTICEABLE_CALLS


def _describe_work(rows: Sequence[ScriptStorage]) -> str:
    def parts() -> Iterator[str]:
        if nbytes := sum(row.read_bytes for row in rows):
            yield f"reads {format_bytes(nbytes)}"
        if nbytes := sum(row.written_bytes for row in rows):
            yield f"writes {format_bytes(nbytes)}"
        creates = sum(row.creates for row in rows)
        if opens := sum(row.opens for row in rows) - creates:
            yield f"opens a file {pluralize(opens, 'time')}"
        if creates:
            yield f"creates {pluralize(creates, 'file')}"
        if calls := sum(row.metadata_calls for row in rows):
            yield f"makes {pluralize(calls, 'metadata call')}"

    return join_words(list(parts()))


def _describe_line(row: ScriptStorage, nranks: int) -> str:
    text = (
        f"At {row.full_location}, it {_describe_work([row])}, which takes "
        f"{format_duration(row.seconds)} (simulated)."
    )
    if row.same_file is not None:
        text += f" All {nranks:,} ranks read {row.same_file}."
    if row.same_folder is not None:
        text += f" All {nranks:,} ranks create their files in one folder, {row.same_folder}."
    if row.same_path is not None:
        text += f" All {nranks:,} ranks change {row.same_path}."
    return text


def storage_table(script: ScriptResult, max_rows: int) -> Block:
    """Return each line's use of files, and that of the imports."""
    rows = [
        (
            "local" if row.is_local else "shared",
            *(row.read_bytes, row.written_bytes, row.opens, row.creates, row.listings),
            *(row.metadata_calls, f"{row.seconds:.3f}", row.full_location),
        )
        for row in script.storage[:max_rows]
    ]
    head = ("files", "read\n(B)", "written\n(B)", "opens", "creates", "listings", "metadata")
    table = Table((*head, "simulated\n(s)", "line"), rows, extra_text_columns=("line",))
    if script.imports is None:
        return table.unless_empty()
    imports = (
        f"Each rank also imports {pluralize(script.imports.files, 'file')} with "
        f"{format_bytes(script.imports.bytes)} of Python code. They are not counted, since it "
        "depends on your site whether they come from shared storage."
    )
    return [table.unless_empty(), Text(imports, look="quiet")]
