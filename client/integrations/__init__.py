"""Integrations that let vision-language models check the cache before running their vision tower."""
