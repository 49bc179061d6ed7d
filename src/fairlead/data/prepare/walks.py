"""Implements trlX's random walks task: a directed graph, walks towards its goal node, and their optimality.

A walk is written with one letter per node, such as ``b f q a``. The prompt is the start node, and the response is
the rest of the walk.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field

from fairlead.data.prepare.kind import Say
from fairlead.data.prepare.rows import open_outputs
from fairlead.errors import DataError

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

NUM_NODES = 21
MAX_LENGTH = 10
EDGE_SHARE = 0.1
GOAL = 0
SEED = 1000
"""The seed of the graph that trlX uses in its own runs."""

Walk = list[int]


@dataclass(frozen=True, slots=True)
class Graph:
    edges: NDArray[np.bool_]
    """The adjacency matrix, indexed as [from, to]. The goal's only edge leads to itself."""
    shortest: tuple[int, ...]
    """The number of nodes on the shortest path from each node to the goal, including both ends."""

    def optimality(self, walk: Sequence[int]) -> float:
        """Return (10 - length) / (10 - shortest), which is between 0 and 1.

        The length is the number of nodes up to the goal, and any nodes after the goal are ignored. It is 10 if the
        walk uses a missing edge or never reaches the goal. Raises ValueError if the walk does not start at a valid
        node.
        """
        if not walk or not 0 <= walk[0] < NUM_NODES:
            raise ValueError(f"a walk must start at one of the nodes 0 to {NUM_NODES - 1}, got {list(walk[:1])}")
        length = MAX_LENGTH
        for i, node in enumerate(walk):
            if not 0 <= node < NUM_NODES or (i and not self.edges[walk[i - 1], node]):
                break
            if node == GOAL:
                length = min(i + 1, MAX_LENGTH)
                break
        return (MAX_LENGTH - length) / (MAX_LENGTH - self.shortest[walk[0]])


def sample(seed: int, num_walks: int) -> tuple[Graph, list[Walk]]:
    """Return the graph for a seed and random walks on it, sampled in the same order as in trlX.

    Raises DataError if the graph has a node from which no walk reaches the goal.
    """
    from numpy.random import RandomState

    rng = RandomState(seed)
    edges = _sample_edges(rng)
    shortest = tuple(_find_shortest_length(edges, node) for node in range(NUM_NODES))
    if stranded := [letter(node) for node, length in enumerate(shortest) if length >= MAX_LENGTH]:
        raise DataError(
            f"graph={seed}: no walk of fewer than {MAX_LENGTH} nodes leads from {', '.join(stranded)} to the goal",
            f"choose another graph seed; trlX uses graph={SEED}",
        )
    return Graph(edges, shortest), [_sample_walk(edges, rng) for _ in range(num_walks)]


@cache
def get_graph(seed: int) -> Graph:
    return sample(seed, 0)[0]


def _sample_edges(rng: np.random.RandomState) -> NDArray[np.bool_]:
    while True:
        edges = rng.rand(NUM_NODES, NUM_NODES) > 1 - EDGE_SHARE
        edges[range(NUM_NODES), range(NUM_NODES)] = False
        if edges.any(1).all():
            break
    edges[GOAL] = False
    edges[GOAL, GOAL] = True
    return edges


def _sample_walk(edges: NDArray[np.bool_], rng: np.random.RandomState) -> Walk:
    while (node := int(rng.randint(NUM_NODES))) == GOAL:
        pass
    walk = [node]
    while walk[-1] != GOAL and len(walk) < MAX_LENGTH:
        walk.append(int(rng.choice(edges[walk[-1]].nonzero()[0])))
    return walk


def _find_shortest_length(edges: NDArray[np.bool_], start: int) -> int:
    """Return the number of nodes on the shortest path to the goal, capped at MAX_LENGTH."""
    reached = edges[start] & False
    length = 1
    reached[start] = True
    while not reached[GOAL] and length < MAX_LENGTH:
        reached = reached | edges[reached].any(0)
        length = length + 1
    return length


# --- Text representation -------------------------------------------------------------------------------------------


def letter(node: int) -> str:
    return chr(ord("a") + node)


def format_walk(walk: Sequence[int]) -> str:
    return " ".join(map(letter, walk))


def parse_walk(text: str) -> Walk:
    """Parse a walk, ignoring whitespace. A character that is not a letter of the graph gives an invalid node."""
    return [ord(character) - ord("a") for character in text if not character.isspace()]


# --- Data set ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class WalkOptions:
    graph: Annotated[int, Field(ge=0, lt=2**32)] = SEED
    """The seed for the graph and the walks. trlX uses 1000."""
    num_walks: Annotated[int, Field(ge=1)] = 1000
    """The number of walks to generate."""


def write_walks(_: Sequence[Path], folder: Path, options: WalkOptions, seed: int, say: Say) -> dict[str, Any]:
    """Write the walks as pretraining text, their start nodes as prompts, and preference pairs.

    Walks are numbered so that identical ones are kept. Each walk is paired with a random walk from the same start
    node, sampled with ``seed``. The pair is dropped if both are equally optimal.
    """
    graph, walks = sample(options.graph, options.num_walks)
    by_start = defaultdict[int, list[Walk]](list)
    rng = Random(f"walks/{seed}")
    for walk in walks:
        by_start[walk[0]].append(walk)
    with open_outputs(folder) as outputs:
        for number, walk in enumerate(walks):
            outputs.add("pretrain", {"text": format_walk(walk), "walk": number})
            pair = sorted((walk, rng.choice(by_start[walk[0]])), key=graph.optimality)
            margin = graph.optimality(pair[1]) - graph.optimality(pair[0])
            if margin:
                start, rejected, chosen = letter(walk[0]), *(f" {format_walk(nodes[1:])}" for nodes in pair)
                outputs.add("preference", {"prompt": start, "chosen": chosen, "rejected": rejected, "margin": margin})
        for start in sorted(by_start):
            outputs.add("prompts", {"prompt": letter(start)})
    values = [graph.optimality(walk) for walk in walks]
    return {
        "read": len(walks),
        "kept": len(walks),
        "dropped": {},
        "optimality": sum(values) / len(values),
        "equal_rows_merged": dict(outputs.merged),
    }
