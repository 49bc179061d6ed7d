"""Tests for trlX's random walks task. Expected values come from another program or from hand computation."""

from pathlib import Path

import numpy as np
import pytest
from scipy.sparse import csgraph
from tests.data.prepare.raw import check_every_row_loads, count_output_rows, read_folder_bytes, read_output

from fairlead.data.prepare import prepare
from fairlead.data.prepare.walks import GOAL, NUM_NODES, Graph, format_walk, parse_walk, sample
from fairlead.errors import DataError


def ignore_message(text: str) -> None:
    """Discard a progress message."""


def build_small_graph() -> Graph:
    """Build the graph b -> c -> a, b -> d -> c, d -> d."""
    edges = np.zeros((NUM_NODES, NUM_NODES), bool)
    for start, end in ("bc", "ca", "bd", "dc", "dd", "aa"):
        edges[parse_walk(start)[0], parse_walk(end)[0]] = True
    return Graph(edges, (1, 3, 2, 3, *[9] * (NUM_NODES - 4)))


@pytest.mark.parametrize(
    ("seed", "edges", "shortest", "longest", "reach", "optimality", "optimal"),
    [
        (1000, 52, 3.65, 5, 0.560, 0.352, 0.184),
        (1002, 43, 3.55, 5, 0.985, 0.790, 0.539),
        (1, 60, 3.65, 6, 0.336, 0.212, 0.113),
    ],
)
def test_the_graph_and_the_walks_match_trlx(
    seed: int, edges: int, shortest: float, longest: int, reach: float, optimality: float, optimal: float
) -> None:
    graph, walks = sample(seed, 1000)
    lengths = graph.shortest[1:]
    values = [graph.optimality(walk) for walk in walks]
    assert graph.edges.sum() == edges
    assert (np.mean(lengths), min(lengths), max(lengths)) == (shortest, 2, longest)
    assert sum(walk[-1] == GOAL for walk in walks) == reach * 1000
    assert round(float(np.mean(values)), 3) == optimality
    assert values.count(1.0) == optimal * 1000
    assert len({walk[0] for walk in walks}) == 20


def test_the_shortest_paths_match_scipy() -> None:
    graph, _ = sample(1000, 0)
    steps = csgraph.shortest_path(graph.edges.astype(float), unweighted=True)[:, GOAL]
    assert graph.shortest == tuple(int(number) + 1 for number in steps)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("b c a", 1.0),
        ("bca", 1.0),
        ("c a", 1.0),
        ("a", 1.0),
        ("b d c a", (10 - 4) / (10 - 3)),
        ("b d d c a", (10 - 5) / (10 - 3)),
        ("b d d d d d d d c a", 0.0),  # the goal is the tenth node
        ("b c a ? z b", 1.0),  # text after the goal is ignored
        ("b a", 0.0),  # no edge
        ("b c b a", 0.0),
        ("b d d", 0.0),  # the goal is not reached
        ("b", 0.0),
        ("b c z a", 0.0),  # z is not a node of the graph
        ("b C a", 0.0),
    ],
)
def test_the_optimality_of_a_walk_matches_its_definition(text: str, expected: float) -> None:
    assert build_small_graph().optimality(parse_walk(text)) == pytest.approx(expected)


@pytest.mark.parametrize("text", ["", "? b c a", "z a"])
def test_a_walk_without_a_valid_start_node_raises(text: str) -> None:
    with pytest.raises(ValueError, match="must start at one of the nodes 0 to 20"):
        build_small_graph().optimality(parse_walk(text))


def test_all_walks_are_prepared_and_each_pair_shares_its_start_node(tmp_path: Path) -> None:
    counts = prepare("random-walks", None, tmp_path / "out", say=ignore_message)["counts"]
    assert check_every_row_loads(tmp_path / "out")
    assert count_output_rows(tmp_path / "out").keys() == {"pretrain", "preference", "prompts"}
    graph, walks = sample(1000, 1000)
    assert [row["text"] for row in read_output(tmp_path / "out", "pretrain")] == list(map(format_walk, walks))
    assert [row["prompt"] for row in read_output(tmp_path / "out", "prompts")] == list("bcdefghijklmnopqrstu")
    assert round(counts["optimality"], 3) == 0.352
    texts = set(map(format_walk, walks))
    for row in read_output(tmp_path / "out", "preference"):
        better, worse = row["prompt"] + row["chosen"], row["prompt"] + row["rejected"]
        assert {better, worse} <= texts
        gain = graph.optimality(parse_walk(better)) - graph.optimality(parse_walk(worse))
        assert gain == pytest.approx(row["margin"])
        assert gain > 0


def test_the_seed_is_reproducible_and_changes_the_pairs_but_not_the_walks(tmp_path: Path) -> None:
    for name, seed in (("one", 3), ("same", 3), ("other", 4)):
        prepare("random-walks", None, tmp_path / name, seed=seed, num_walks=50, say=ignore_message)
    assert read_folder_bytes(tmp_path / "one") == read_folder_bytes(tmp_path / "same")
    assert read_output(tmp_path / "one", "pretrain") == read_output(tmp_path / "other", "pretrain")
    assert read_output(tmp_path / "one", "preference") != read_output(tmp_path / "other", "preference")


def test_a_graph_with_a_node_that_cannot_reach_the_goal_is_rejected(tmp_path: Path) -> None:
    bad_seed = next(seed for seed in range(50) if np.isinf(compute_distances(seed)).any())
    with pytest.raises(DataError, match=rf"graph={bad_seed}: no walk of fewer than 10 nodes leads from"):
        prepare("random-walks", None, tmp_path / "out", graph=bad_seed, say=ignore_message)
    assert not (tmp_path / "out").exists()


def compute_distances(seed: int) -> np.ndarray:
    """Use SciPy to compute the number of steps from each node to the goal in the graph of ``seed``."""
    rng = np.random.RandomState(seed)
    while not (edges := (rng.rand(21, 21) > 0.9) & ~np.eye(21, dtype=bool)).any(1).all():
        pass
    return csgraph.shortest_path(edges.astype(float), unweighted=True)[:, 0]


def test_a_generated_dataset_rejects_an_input_path(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"random-walks is generated from its options and a seed"):
        prepare("random-walks", tmp_path, tmp_path / "out", say=ignore_message)
