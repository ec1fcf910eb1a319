"""Programs whose traffic is known from their source."""

import time


def neighbour(store, rank, world_size):
    store.set(f"address/{rank}", "host:port")
    store.get(f"address/{(rank + 1) % world_size}")


def everybody(store, rank, world_size):
    store.set(f"address/{rank}", "host:port")
    for peer in range(world_size):
        store.get(f"address/{peer}")


def polls(store, rank, world_size):
    """Rank 0 opens the gate only after every other rank has found it closed."""
    if rank == 0:
        store.wait([f"came/{peer}" for peer in range(1, world_size)])
        store.set("open", "1")
        return
    store.check(["open"])
    store.set(f"came/{rank}", "1")
    while not store.check(["open"]):
        time.sleep(0.001)


def races(store, rank, world_size):
    """Every rank appends itself to one value, and tries again if another was quicker."""
    store.compare_set("members", "", ",")
    while True:
        members = store.get("members").decode()
        wanted = f"{members}{rank},"
        if store.compare_set("members", members, wanted).decode() == wanted:
            return
