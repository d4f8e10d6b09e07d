"""Estimates one Arm core's time for each preset's vision tower, and fails if it has risen above the recorded baseline.

    python -m benchmarks.encoders.arm_estimate [--record] [--blocks N]

These are lower bounds, not measurements. QEMU counts the basic blocks that the kernels execute, and llvm-mca prices
each by its busiest pipe, so caches, latencies and branches are free. LLVM prices the Cortex-A72, A76 and A78 alike, as
an A57. Neoverse N1 therefore stands in for the A76, from which it derives, and N2 for the A78.

On Debian: apt install qemu-user gcc-aarch64-linux-gnu libc6-dev-arm64-cross llvm-19
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from functools import cache
from pathlib import Path

from edgecache.encoder.native.checkpoint import parse_shape
from edgecache.encoder.native.layers import PANEL
from edgecache.encoder.presets import PRESETS

from benchmarks.support.report import Table
from tests.encoder.native import builds

HERE = Path(__file__).with_name("arm")
BASELINE = HERE / "baseline.json"
INCREASE_MAX = 0.03
COMPILER, QEMU, MCA = "aarch64-linux-gnu-gcc", "qemu-aarch64", "llvm-mca-19"
# The CPU that QEMU emulates, which selects the kernel, then LLVM's model and the clock in GHz.
BOARDS = {
    "Raspberry Pi 5, RK3588 big core": ("cortex-a76", "neoverse-n1", 2.4),
    "Jetson Orin Nano": ("cortex-a76", "neoverse-n2", 1.5),
    "Raspberry Pi 4": ("cortex-a72", "cortex-a72", 1.8),
    "RK3588 little core": ("cortex-a76", "cortex-a55", 1.8),
}
CONFIGS = {
    "dinov2-small": {"model_type": "dinov2", "hidden_size": 384, "num_attention_heads": 6},
    "siglip-base": {"model_type": "siglip"},
    "siglip2-base": {"model_type": "siglip"},
}


def run(*command, **options):
    return subprocess.run(list(map(str, command)), check=True, capture_output=True, text=True, **options)


def list_steps(name):
    """Yield the arguments of `run_step.c` without the last, then the last's full value and its smallest step."""
    preset = PRESETS[name]
    plan = preset.recipe.make_plan(parse_shape(CONFIGS[name]), preset.preprocessing.height, preset.preprocessing.width)
    for index, layer in enumerate(plan.list_layers()):
        rows = plan.tokens - (0 if index else plan.shape.extra_tokens)
        numbers = layer.precision, rows, layer.inputs, layer.transform.kind, layer.is_residual, layer.is_full_range
        yield ("linear", *map(int, numbers)), layer.outputs, 2 * PANEL
    for block in plan.blocks:
        yield ("attend", int(block.attention), plan.tokens, plan.shape.dim // plan.shape.heads), plan.shape.heads, 1


def count_blocks(program, plugin):
    """Return the executions of each block (address, length), by emulated CPU and preset."""

    @cache
    def emulate(cpu, *arguments):
        runs = Counter()
        for line in run(QEMU, "-cpu", cpu, "-plugin", plugin, program, *arguments).stderr.splitlines():
            address, length, count = map(int, line.split())
            runs[address, length] += count
        return runs

    counts = {(cpu, name): Counter() for cpu, _, _ in BOARDS.values() for name in CONFIGS}
    for (cpu, name), total in counts.items():
        for arguments, size, step in list_steps(name):
            # The work is linear in the number of outputs or heads, so two small runs determine it.
            small, large = emulate(cpu, *arguments, step), emulate(cpu, *arguments, 2 * step)
            total.update({key: small[key] + (large[key] - small[key]) * (size // step - 1) for key in small | large})
    return counts


def disassemble(program):
    """Return each address's function and instruction. llvm-mca cannot price calls and system instructions."""
    code = {}
    for line in run("aarch64-linux-gnu-objdump", "-d", "--no-show-raw-insn", program).stdout.splitlines():
        if found := re.fullmatch(r"\w+ <(.+)>:", line):
            function = found[1]
        elif found := re.fullmatch(r" +(\w+):\t(.+?)(\s*//.*)?", line):
            is_unpriced = re.match(r"(bl|blr|ret|dc|mrs|msr|svc|bti|dmb|cas\w*|swp\w*|ldadd\w*)\b", found[2])
            code[int(found[1], 16)] = function, "nop" if is_unpriced else re.sub(r"\w+ <.*>", ".", found[2])
    return code


def price_blocks(blocks, code, model):
    """Return each block's cycles on LLVM's `model`."""
    texts = ("\n".join(code[address + 4 * index][1] for index in range(length)) for address, length in blocks)
    listing = "".join(f"# LLVM-MCA-BEGIN\n{text}\n# LLVM-MCA-END\n" for text in texts)
    flags = "-mtriple=aarch64", f"-mcpu={model}", "-iterations=1", "-all-views=false", "-summary-view"
    cycles = re.findall(r"Block RThroughput: (\S+)", run(MCA, *flags, input=listing).stdout)
    return dict(zip(blocks, map(float, cycles), strict=True))


def estimate(blocks_shown=0):
    """Return the milliseconds by board and preset, and print the costliest blocks of each."""
    with tempfile.TemporaryDirectory() as directory:
        program = builds.build(COMPILER, HERE / "run_step.c", Path(directory, "run_step"), "-O3", "-fwrapv", "-static")
        plugin, qemu_major = Path(directory, "count_blocks.so"), int(read_version(QEMU).partition(".")[0])
        version = f"-DPLUGIN_VERSION={2 if qemu_major >= 9 else 1}"
        run("gcc", "-O2", "-shared", "-fPIC", version, HERE / "count_blocks.c", "-o", plugin)
        counts, code = count_blocks(program, plugin), disassemble(program)
    results = {}
    for board, (cpu, model, gigahertz) in BOARDS.items():
        cycles = price_blocks(sorted({block for name in CONFIGS for block in counts[cpu, name]}), code, model)
        for name in CONFIGS:
            ms = Counter({block: runs * cycles[block] / gigahertz / 1e6 for block, runs in counts[cpu, name].items()})
            results.setdefault(board, {})[name] = round(ms.total(), 1)
            for (address, length), spent in ms.most_common(blocks_shown):
                print(f"{board}, {name}: {spent:.1f} ms in {length} instructions at {address:x} ({code[address][0]})")
    return results


def read_version(program):
    return re.search(r"\d+\.\d+", run(program, "--version").stdout)[0]


def find_missing_tools():
    return [tool for tool in (COMPILER, QEMU, MCA, "gcc") if not shutil.which(tool)]


def find_regressions(results, baseline):
    return [
        f"{name} on {board}: {ms} ms, up from {baseline[board][name]}"
        for board, times in results.items()
        for name, ms in times.items()
        if ms > baseline[board][name] * (1 + INCREASE_MAX)
    ]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--record", action="store_true", help="replace the baseline")
    parser.add_argument("--blocks", type=int, default=0, metavar="N", help="list the N costliest basic blocks")
    options = parser.parse_args()
    if missing := find_missing_tools():
        sys.exit(f"Install {', '.join(missing)}; see --help.")
    results, compiler = estimate(options.blocks), read_version(COMPILER)
    rows = [[board, *(f"{ms:,.0f} ms" for ms in times.values())] for board, times in results.items()]
    print(Table(f"Estimated lower bounds for one core, with GCC {compiler}", ["Board", *CONFIGS], rows).markdown())
    if options.record:
        BASELINE.write_text(json.dumps({"gcc": compiler, "estimated_ms": results}, indent=2) + "\n")
    baseline = json.loads(BASELINE.read_text())
    if regressions := find_regressions(results, baseline["estimated_ms"]):
        sys.exit("\n".join([f"Slower than the baseline, which was recorded with GCC {baseline['gcc']}:", *regressions]))


if __name__ == "__main__":
    main()
