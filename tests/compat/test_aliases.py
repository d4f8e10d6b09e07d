"""Import paths and pickles from earlier releases keep working."""

import pickle
from importlib import import_module

import edgecache
import pytest
from edgecache.compat.moved import MOVED_MODULES, MOVED_NAMES


def resolve(path):
    module, _, name = f"edgecache.{path}".rpartition(".")
    return getattr(import_module(module), name)


# The connector imports vLLM, so its alias is tested with the connector.
@pytest.mark.parametrize("old", [old for old in MOVED_NAMES if ".connector." not in old])
def test_old_path_resolves_to_the_current_object(old):
    assert resolve(old) is resolve(MOVED_NAMES[old])


@pytest.mark.parametrize("old", [old for old in MOVED_MODULES if old != "client.integrations.connector"])
def test_moved_module_has_the_same_names(old):
    current = vars(import_module(f"edgecache.{MOVED_MODULES[old]}"))
    assert all(resolve(f"{old}.{name}") is value for name, value in current.items() if not name.startswith("__"))


def test_unlisted_module_raises_import_error():
    with pytest.raises(ModuleNotFoundError):
        import_module("edgecache.node.client.missing")


def test_unlisted_name_raises_attribute_error():
    with pytest.raises(AttributeError, match="has no attribute 'Missing'"):
        resolve("node.client.client.Missing")


def test_client_pickled_by_an_earlier_release_loads():
    pickled = b"cedgecache.node.client.sync\n_again\n((Vhttp://127.0.0.1:1\nt(dtR."
    with pickle.loads(pickled) as client:  # noqa: S301
        assert isinstance(client, edgecache.SyncClient)
