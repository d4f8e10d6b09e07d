"""Reads frames from video files, cameras and directories. Start with `decoding.py`, which chooses the reader."""
