import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from bridge import event_loop
from nodes import BINARY, TIMEOUT, Cluster

from mainstay_client import Client, Write

NewCluster = Callable[..., Cluster]
Connect = Callable[..., Client]


def pytest_configure() -> None:
    if not os.path.exists(BINARY):
        raise pytest.UsageError(f"{BINARY} does not exist; run `cargo build`, or set MAINSTAY_BINARY")
    # The tests must never reach the cluster or the repository of the person who runs them.
    for name in [name for name in os.environ if name.startswith("MAINSTAY_") and name != "MAINSTAY_SEED"]:
        del os.environ[name]


@pytest.fixture
def new_cluster(tmp_path: Path) -> Iterator[NewCluster]:
    """Prepares clusters that end with the test."""
    clusters: list[Cluster] = []

    def new(size: int, *args: object) -> Cluster:
        clusters.append(Cluster(tmp_path / f"cluster{len(clusters)}", size, *args))
        return clusters[-1]

    yield new
    for cluster in clusters:
        cluster.kill()


@pytest.fixture(scope="session")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("shared"), 1)
    try:
        yield cluster.start()
    finally:
        cluster.kill()


@pytest.fixture
def empty(shared: Cluster) -> Cluster:
    """One node without keys."""
    with Client(shared.endpoints, timeout=TIMEOUT) as client:
        client.write(Write().delete_range("", ""))
    return shared


@pytest.fixture(params=["Client", "AsyncClient"])
def connect(request: pytest.FixtureRequest) -> Iterator[Connect]:
    """Runs a test for both clients. It takes the arguments of their constructors."""
    if request.param == "Client":
        yield Client
    else:
        with event_loop() as bridged:
            yield bridged


@pytest.fixture
def db(connect: Connect, empty: Cluster) -> Iterator[Client]:
    with connect(empty.endpoints, timeout=TIMEOUT) as client:
        yield client
