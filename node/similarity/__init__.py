"""Similarity search and the labels that its results carry."""
