"""Caches the models of an unmodified program under `edgecache run`.

1. The command (`cli/run.py`) puts `hook/` on PYTHONPATH, so every Python process of the program imports the hook.
2. When a process loads a vision model, the hook passes it to `torch_models.py` or `chat_handlers.py`.
3. Each process keeps its counts in a file (`tally.py`), and the command adds them up when the program has ended.
"""
