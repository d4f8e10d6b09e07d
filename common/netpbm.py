"""Recognizes PPM and PGM files, for clients, nodes and encoders alike."""

import re

NETPBM_SUFFIXES = (".ppm", ".pgm", ".pnm")
# A text can begin with "P2" too, so a comment or both dimensions must follow.
NETPBM_MAGIC = re.compile(rb"P[2356]\s{1,99}(\d{1,10}\s{1,99}[#\d]|#)")
