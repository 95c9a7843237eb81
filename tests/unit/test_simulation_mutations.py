"""The simulation's mutations follow the source, so that their list stays runnable."""

import ast

import pytest

from tests.simulation.consumer.mutations import MUTATIONS, mutated_source
from tests.simulation.consumer.player import ROOT


@pytest.mark.parametrize("name", MUTATIONS)
def test_mutation_applies_and_leaves_valid_python(name):
    assert ast.parse(mutated_source(MUTATIONS[name])).body


@pytest.mark.parametrize("test", [one.test for one in MUTATIONS.values() if one.test])
def test_named_test_exists(test):
    path, name = test.split("::")

    assert f"def {name}(" in (ROOT / path).read_text()
