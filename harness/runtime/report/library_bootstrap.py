"""The report of a run in which all ranks of a real library have run their bootstrap."""

from collections.abc import Iterator

from emucoll.harness.formatting import format_bytes, format_duration, join_words, pluralize
from emucoll.harness.report.model import Block, Line, Section, Statement, Table
from emucoll.harness.results.library import LibraryBootstrap
from emucoll.harness.runtime.report.emulated import RunReporter
from emucoll.harness.runtime.report.library import describe_variables
from emucoll.harness.spec.run import NO_ALLGATHER


class BootstrapReporter(RunReporter):
    """Shows what the ranks and roots did. After a failure, the result knows nothing about them."""

    @property
    def _bootstrap(self) -> LibraryBootstrap:
        assert self.result.library is not None
        assert self.result.library.bootstrap is not None
        return self.result.library.bootstrap

    def describe_ranks(self) -> str:
        return f"the bootstrap of {pluralize(self.spec.nranks, 'real rank')}"

    def describe_success(self) -> str:
        assert self.result.library is not None
        ranks = f"{self.all_ranks} of {self.result.library.name} {self.result.library.version}"
        if self.spec.allgather == NO_ALLGATHER and self._bootstrap.is_ring_verified:
            return f"{ranks} formed one ring, and each has the right neighbours. No AllGather ran."
        if self.spec.allgather == NO_ALLGATHER:
            return f"{ranks} connected. No AllGather ran, so nothing has verified the connections."
        tables = self._bootstrap.tables
        is_verified = any(table.verified_ranks == self.spec.nranks for table in tables)
        verified = " Every gathered byte was correct." if is_verified else ""
        return f"{ranks} finished the bootstrap.{verified}"

    def describe_work(self, where: str) -> str:
        parts = [pluralize(self.spec.nranks, "rank")]
        if self.result.library is not None:
            names = {"root": pluralize(self.spec.roots or 1, "root"), "store": "a store"}
            parts += [names[server] for server in self._bootstrap.servers]
        return f"emucoll ran {self.spec.label} as {join_words(parts)} in one process, {where}."

    def describe_simulation(self) -> str | None:
        if (cost := self.result.simulation) is None:
            return None
        return (
            f"Running {pluralize(cost.events, 'message')} took {format_duration(cost.seconds)} and "
            f"{format_bytes(cost.peak_rss_bytes)} of memory on this machine."
        )

    def highlights(self) -> list[Statement]:
        describe = {"root": self._describe_roots, "store": self._describe_store}
        servers = [Statement(server, describe[server]()) for server in self._bootstrap.servers]
        chain = f"The longest chain had {pluralize(self._bootstrap.chain, 'dependent message')}."
        return [*servers, Statement("chain", chain)]

    def _describe_store(self) -> str:
        store, bootstrap = self.result.work.store, self._bootstrap
        assert store is not None
        return (
            f"emucoll's model of a TCPStore served {pluralize(store.requests or 0, 'request')}, "
            f"which kept it busy for {format_duration(bootstrap.store_busy_s)} (simulated). It had "
            f"up to {pluralize(bootstrap.store_descriptors, 'connection')} open at once."
        )

    def _describe_roots(self) -> str:
        root, bootstrap = self.result.work.root, self._bootstrap
        assert root is not None
        roots = "The roots together" if (self.spec.roots or 1) > 1 else "The root"
        return (
            f"{roots} used {format_duration(root.cpu_s or 0.0)} of CPU time (measured). At most "
            f"{pluralize(bootstrap.root_descriptors, 'descriptor')} of a root were open at once."
        )

    def notes(self) -> Iterator[str]:
        if self.result.total_s is None:
            return
        if "root" not in self._bootstrap.servers:
            yield (
                "The ranks stop after the bootstrap, and RAS is off. Their computation does not "
                "count as time."
            )
        else:
            yield (
                "The ranks stop after the bootstrap, and RAS is off. The root's computation counts "
                "as time, but that of the ranks does not. --real one measures a rank's."
            )

    def describe_limits(self) -> str:
        return "The ranks share the library's global variables. The network has no jitter."

    def own_section(self) -> Section | None:
        if (library := self.result.library) is None:
            return None
        rows = [
            (
                "received" if table.is_received else "copied",
                table.record_bytes,
                table.verified_ranks,
            )
            for table in self._bootstrap.tables
        ]
        blocks: list[Block] = [
            Line(describe_variables(library.variables)) if library.variables else None,
            Table(("gathered array", "record bytes", "verified on ranks"), rows),
        ]
        return Section("library", "The library", blocks)
