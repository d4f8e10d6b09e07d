"""Streams of pictures: frames in which nothing has changed get an earlier frame's features."""
