"""Caches the vision towers of inference engines.

Start with the module for your engine: `vllm_connector.py`, `llama_cpp_handler.py` or `mlx_cache.py`.
"""
