"""Tests for replacing functions and restoring them."""

import os
import pickle

import pytest

from django_leasequeue.worker.patches.scope import KeepPatches, wrap
from django_leasequeue.worker.run.install_patches import install_patches


def shout(greet, *args):
    return greet(*args).upper()


@pytest.fixture
def greeter():
    class Greeter:
        def greet(self):
            return "hello"

    return Greeter


def test_patch_lasts_until_the_last_of_overlapping_blocks_ends(greeter):
    original, first, second = greeter.greet, KeepPatches(), KeepPatches()
    first.__enter__()
    wrap(greeter, "greet", shout)
    with second:
        first.__exit__(None, None, None)
        assert greeter().greet() == "HELLO"
    assert greeter.greet is original


def test_function_is_wrapped_once_in_each_block(greeter):
    for _ in range(2):
        with KeepPatches():
            for _ in range(2):
                wrap(greeter, "greet", lambda greet, self: f"{greet(self)}!")
            assert greeter().greet() == "hello!"


def test_nothing_is_wrapped_outside_a_block(greeter):
    original = greeter.greet
    wrap(greeter, "greet", shout)
    assert greeter.greet is original


def test_inherited_method_is_restored_after_an_error(greeter):
    instance = greeter()
    with pytest.raises(KeyError), KeepPatches():
        wrap(instance, "greet", shout)
        raise KeyError
    assert vars(instance) == {}


def test_later_patch_of_another_library_survives_without_ours(greeter):
    with KeepPatches():
        wrap(greeter, "greet", shout)
        ours = greeter.greet
        greeter.greet = lambda self: f"{ours(self)}!"
        assert greeter().greet() == "HELLO!"
    assert greeter().greet() == "hello!"


def test_wrapped_function_can_be_pickled():
    with install_patches():
        assert pickle.loads(pickle.dumps(os.system)) is os.system
