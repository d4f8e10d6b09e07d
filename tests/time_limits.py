"""Scales the limits of tests that must measure real time. Set `TESTS_TIME_FACTOR` on a slow or busy machine."""

import os

TIME_FACTOR = float(os.environ.get("TESTS_TIME_FACTOR", "1"))
