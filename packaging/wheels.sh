#!/bin/sh
# Builds dist/: wheels for x86-64 and arm64, a pure Python wheel for other machines, and the sdist.
# Zig cross-compiles the C extensions, so run `pip install build ziglang` first. PYTHON selects the interpreter.
set -eu
cd "$(dirname "$0")/.."
python=${PYTHON:-python3}

for processor in x86_64 aarch64; do
  compiler="$python -m ziglang cc -target $processor-linux-gnu.2.17"   # the oldest glibc that manylinux2014 has
  CC=$compiler LDSHARED="$compiler -shared -s" "$python" -m build \
    --config-setting=--build-option=--plat-name=manylinux2014_$processor
done
CC=false "$python" -m build
