"""The tests write to temporary directories, but share the developer's downloaded models."""

import os
from pathlib import Path

from edgecache.client.images.digest_table import find_path
from edgecache.common.private_node import default_data_root
from edgecache.encoder.hub.model_files import get_cache_directory
from huggingface_hub.constants import HF_HUB_CACHE


def is_temporary(path):
    return any(part.startswith("edgecache-tests-") for part in Path(path).parts)


def test_only_downloaded_models_outlast_the_tests():
    assert all(map(is_temporary, [find_path(), default_data_root(os.environ), get_cache_directory()]))
    assert not is_temporary(HF_HUB_CACHE)
