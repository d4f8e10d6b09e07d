#!/bin/sh
# windows_environment.sh DIRECTORY CONDA PYTHON: installs the Windows build of CPython, with a client's dependencies.
set -eu
directory=$1 conda=$2 python=$3

command -v wine >/dev/null || { echo "Wine is missing. Run: sudo apt install wine wine64" >&2; exit 1; }
rm -rf "$directory"
# Wine 8 lacks functions that Python 3.12 and newer releases of the two pinned packages call.
"$conda" create --quiet --yes --prefix "$directory" --platform win-64 --override-channels --channel conda-forge python=3.11
rm -rf "${directory:?}/lib"  # Wine would confuse it with Lib.
"$python" -m pip install --quiet --disable-pip-version-check --upgrade --no-compile --target "$directory/Lib/site-packages" \
  --platform win_amd64 --python-version 3.11 --only-binary :all: --no-warn-conflicts \
  aiohttp colorama ifaddr lz4 msgspec numpy pillow pip prometheus-client setuptools tqdm uhashring xxhash zeroconf zstandard \
  cryptography==42.0.5 safetensors==0.4.2
