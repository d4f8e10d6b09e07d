"""Features in an object store: the names of its objects, and packs of many features."""
