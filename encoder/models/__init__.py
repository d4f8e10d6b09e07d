"""Vision models and their loaders."""
