"""The `edgecache-sim` command line."""

from __future__ import annotations

import argparse
import dataclasses
import logging
import math
import multiprocessing
import os
import signal
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NoReturn

from ..common import command_line
from ..common.command_line import USAGE_ERROR, OneLineParser, suggest_closest
from ..protocol.errors import EdgeCacheError, InvalidValue
from . import outputs, processes, soak
from .consistency.checker import check_history
from .machines.devices import DEVICES, MODELS
from .machines.links import LINKS
from .policies import policies, policies_report, traces
from .results import measure, plan, plots, report, sweep, sweep_plots
from .scenario import SCENARIOS, Scenario, apply_overrides, load_scenario
from .workloads.catalog import WORKLOADS
from .world import InvariantViolation, simulate

EXIT_OK, EXIT_FAILURE, EXIT_INTERRUPTED = 0, 1, 130
JOBS_MAX = 1024
SERIAL_REQUESTS_MAX = 1_000_000
"""Without `--jobs`, `policies` uses a single process for up to this many requests."""
PLAN_SEEDS_MAX = 100
SOAK_MINUTES_MAX = 24.0 * 60


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command and return its exit status. Raises `SystemExit(2)` if the arguments cannot be parsed."""
    command_line.prepare_streams()
    previous_handler = signal.signal(signal.SIGINT, _handle_sigint)
    try:
        arguments = _build_parser().parse_args(argv)
        status: int = arguments.run(arguments)
        sys.stdout.flush()
        return status
    except InvalidValue as error:
        return _fail(USAGE_ERROR, str(error))
    except InvariantViolation as error:
        return _fail(EXIT_FAILURE, f"invariant violated: {error}")
    except EdgeCacheError as error:  # Raised by the node that `record` connects to.
        return _fail(EXIT_FAILURE, str(error))
    except BrokenPipeError:  # `edgecache-sim policies ... | head -1`
        command_line.discard_stdout()
        return EXIT_FAILURE
    except OSError as error:
        return _fail(EXIT_FAILURE, f"{error.filename}: {error.strerror}" if error.filename else str(error))
    except KeyboardInterrupt:
        return _fail(EXIT_INTERRUPTED, "interrupted")
    finally:
        signal.signal(signal.SIGINT, previous_handler)


def _handle_sigint(*_: object) -> NoReturn:
    """Exit immediately on Ctrl-C, or raise `KeyboardInterrupt` if worker processes must be stopped first.

    Nothing else needs cleanup, because a sweep saves each row as it completes. asyncio's own handler would cancel the
    run instead, possibly at a point where a node ignores the cancellation.
    """
    if multiprocessing.active_children():
        raise KeyboardInterrupt
    # Bypass Python's streams, which may be in the middle of a write.
    os.write(2, (b"\r\x1b[K" if os.isatty(2) else b"") + b"edgecache-sim: interrupted\n")
    os._exit(EXIT_INTERRUPTED)


def compare_policies(arguments: argparse.Namespace) -> int:
    """Print the hit ratios of policies on traces as a table, and write the requested files."""
    _check_output_files(arguments)
    loaded = [traces.read(path) for path in arguments.trace]
    # Starting worker processes takes about as long as replaying a million requests.
    sizes = 1 if arguments.lru_at else len(arguments.size)
    requests = sum(len(trace.keys) for trace in loaded) * sizes * len(arguments.policy)
    jobs = arguments.jobs or (os.cpu_count() or 1 if requests > SERIAL_REQUESTS_MAX else 1)

    def log(message: str) -> None:
        if not arguments.quiet:
            print(message, file=sys.stderr, flush=True)

    if arguments.lru_at:
        lru_sizes = _find_lru_sizes(loaded, arguments.lru_at, jobs, log)
        experiments = policies.experiments_at_sizes(loaded, arguments.policy, lru_sizes)
    else:
        experiments = policies.experiments_at_fractions(loaded, arguments.policy, arguments.size)
    done: dict[int, policies.Result] = {}
    for index, result in processes.map_unordered(policies.Experiment.run, experiments, jobs):
        done[index] = result
        log(f"[{len(done)}/{len(experiments)}] {result.trace} at {result.size_fraction:.3%}, {result.policy}")
    results = [done[index] for index in range(len(experiments))]
    if arguments.json is not None:
        rows = [dataclasses.asdict(result) for result in results]
        outputs.write_json({"results": rows}, arguments.json)
    if arguments.plot is not None:
        policies_report.plot(results, arguments.plot)
    print(policies_report.format_table(results))
    return EXIT_OK


def _find_lru_sizes(
    loaded: Sequence[traces.Trace], hit_ratio: float, jobs: int, log: Callable[[str], None]
) -> list[int | None]:
    """Return the cache size at which LRU reaches `hit_ratio` on each trace, or None where it never does.

    Raises `InvalidValue` if no trace reaches the ratio.
    """
    sizes: dict[int, int | None] = {}
    for index, size in processes.map_unordered(partial(policies.find_lru_size, hit_ratio=hit_ratio), loaded, jobs):
        sizes[index], trace = size, loaded[index]
        if size is None:
            log(f"{trace.name} skipped: its hit ratio cannot exceed {1 - len(trace.sizes) / len(trace.keys):.1%}")
        else:
            log(f"{trace.name}: LRU has {hit_ratio:.1%} at {size / sum(trace.sizes):.3%}")
    if not any(sizes.values()):
        raise InvalidValue(
            f"--lru-at {hit_ratio * 100:g}%: LRU never reaches this hit ratio on these traces. Lower it."
        )
    return [sizes[index] for index in range(len(loaded))]


def run_cluster(arguments: argparse.Namespace) -> int:
    """Simulate one scenario, print a report and write the requested files."""
    _check_output_files(arguments)
    names = ("workload", "device", "devices", "memory", "link", "hours", "seed", "helper", "no_encoder")
    overrides = {name: value for name in names if (value := getattr(arguments, name)) is not None}
    if arguments.scenario is not None:
        scenario = load_scenario(arguments.scenario, overrides)
    elif arguments.workload is not None:
        scenario = apply_overrides(Scenario(name=Path(arguments.workload).name), overrides)
    else:
        raise InvalidValue("expected --scenario NAME, or --workload FILE for a request log")
    with outputs.progress_bar(scenario.name, quiet=arguments.quiet) as progress:
        record = simulate(scenario, progress.update)
    result = measure.summarize(record)
    if arguments.json is not None:
        outputs.write_json(result, arguments.json)
    if arguments.plot is not None:
        plots.plot(record, result, arguments.plot)
    print(report.format_report(result))
    return EXIT_OK


def _check_output_files(arguments: argparse.Namespace) -> None:
    """Check that the `--json` and `--plot` files can be written, before a long run starts."""
    if (path := getattr(arguments, "json", None)) is not None:
        outputs.check_writable(path)
    if (path := getattr(arguments, "plot", None)) is not None:
        outputs.check_plot_path(path)


def run_sweep(arguments: argparse.Namespace) -> int:
    """Simulate every combination in a parameter grid and write the results to one file."""
    sweep.check_output_path(arguments.out)
    _check_output_files(arguments)
    scenarios = sweep.load_grid(arguments.grid)
    rows = {}
    with outputs.progress_bar(arguments.grid.stem, quiet=arguments.quiet) as progress:
        for number, row in sweep.run(scenarios, arguments.out, arguments.jobs, arguments.dask):
            rows[number] = row
            progress.update(len(rows) / len(scenarios), f"{len(rows)} of {len(scenarios)} runs")
    in_order = [row for _, row in sorted(rows.items())]
    if arguments.plot is not None:
        sweep_plots.plot_sweep(in_order, arguments.plot)
    print(report.format_sweep(in_order))
    return EXIT_OK


def run_plan(arguments: argparse.Namespace) -> int:
    """Print the cheapest configuration that meets the p95 latency target. Return 1 if there is none."""
    _check_output_files(arguments)
    if not 0 < arguments.p95_ms < math.inf:
        raise InvalidValue(f"--p95-ms {arguments.p95_ms:g}: expected more than 0 and a finite value")
    if not 1 <= arguments.seeds <= PLAN_SEEDS_MAX:
        raise InvalidValue(f"--seeds {arguments.seeds}: expected 1 to {PLAN_SEEDS_MAX}")
    names = ("device", "workload", "devices", "model", "link", "hours", "seed", "policy")
    overrides = {name: value for name in names if (value := getattr(arguments, name)) is not None}
    if arguments.encode_ms is not None:
        overrides["device"] = {"kind": arguments.device or "rpi5", "encode_ms": arguments.encode_ms}
    scenario = apply_overrides(Scenario(name="plan", hours=4.0), overrides)
    dataclasses.replace(scenario, seed=scenario.seed + arguments.seeds - 1)  # Fail now rather than hours into the run.

    def log(message: str) -> None:
        if not arguments.quiet:
            print(message, file=sys.stderr, flush=True)

    result = plan.plan(scenario, arguments.p95_ms, arguments.seeds, log)
    if arguments.json is not None:
        outputs.write_json(plan.as_json(result), arguments.json)
    print(plan.format_report(result, scenario, arguments.p95_ms, arguments.seeds))
    return EXIT_OK if result.best is not None else EXIT_FAILURE


def run_soak(arguments: argparse.Namespace) -> int:
    """Run the soak test and the history checker for each seed. Raises `InvariantViolation` at the first failure."""
    if arguments.seeds < 1:
        raise InvalidValue(f"--seeds {arguments.seeds}: expected 1 or more")
    if not 0 < arguments.minutes <= SOAK_MINUTES_MAX:
        raise InvalidValue(f"--minutes {arguments.minutes:g}: expected more than 0 and at most {SOAK_MINUTES_MAX:g}")
    logging.getLogger("edgecache").setLevel(logging.CRITICAL)  # Failures are injected on purpose.
    events: Counter[str] = Counter()
    with outputs.progress_bar("soak", quiet=arguments.quiet) as progress:
        for number in range(arguments.seeds):
            events.update(soak.soak(arguments.first + number, arguments.minutes))
            events.update(check_history(arguments.first + number, rounds=max(1, round(1.5 * arguments.minutes))))
            progress.update((number + 1) / arguments.seeds, f"{number + 1} of {arguments.seeds} seeds")
    totals = ", ".join(f"{count:,} × {event}" for event, count in events.most_common())
    print(f"{arguments.seeds} seeds of {arguments.minutes:g} virtual minutes, no invariant violated: {totals}")
    return EXIT_OK


def _build_parser() -> argparse.ArgumentParser:
    parser = OneLineParser(prog="edgecache-sim", description="Simulate edgecache on recorded or synthetic workloads.")
    subparsers = parser.add_subparsers(required=True, metavar="COMMAND")

    workload_help = (
        f"a synthetic workload ({', '.join(WORKLOADS)}), or a request log with time, device and image columns"
    )
    profile_help = f"device profile: {', '.join(DEVICES)}"
    description = "Simulate a cluster and report hits per tier, latency, traffic, cost and energy."
    scenarios = "\n".join(f"  {scenario.name:16} {scenario.about}" for scenario in SCENARIOS.values())
    cluster = subparsers.add_parser(
        "cluster", help=description, description=description, epilog=f"scenarios:\n{scenarios}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    cluster.set_defaults(run=run_cluster)
    add = cluster.add_argument
    add("--scenario", metavar="NAME|FILE.toml", help="a built-in scenario (see below) or a scenario file")
    add("--workload", metavar="NAME|FILE", help=workload_help)
    add("--devices", type=int, metavar="N", help="number of devices")
    add("--profile", dest="device", metavar="NAME", help=profile_help)
    add("--memory", metavar="SIZE", help="cache memory per device, such as 128MiB")
    add("--link", metavar="NAME", help=f"network between devices: {', '.join(LINKS)}")
    add("--hours", type=float, metavar="H", help="hours to simulate")
    add("--seed", type=int, metavar="S", help="random seed; the same seed reproduces a run")
    add("--helper", metavar="KIND", help=f"add a device that encodes for the others: {', '.join(DEVICES)} or none")
    add("--no-encoder", action="store_true", default=None, help="run the encoder only on the helper")
    add("--json", type=Path, metavar="FILE", help="write the results to this file")
    add("--plot", type=Path, metavar="FILE.png", help="save plots to this file")
    add("--quiet", action="store_true", help="do not show progress")

    description = (
        "Find the least memory, then the fewest replicas, then the slowest uplink that meet a p95 latency target."
    )
    planning = subparsers.add_parser("plan", help=description, description=description)
    planning.set_defaults(run=run_plan)
    add = planning.add_argument
    add("--p95-ms", type=float, required=True, metavar="MS", help="target for the 95th percentile of latency")
    add("--devices", type=int, metavar="N", help="number of devices (default: 8, even if the log has more or fewer)")
    add("--profile", dest="device", metavar="NAME", help=f"{profile_help} (default: rpi5)")
    add("--encode-ms", type=float, metavar="MS", help="encode time on your device, from `edgecache-encoder bench`")
    add("--workload", metavar="NAME|FILE", help=f"{workload_help} (default: retail)")
    add("--model", metavar="NAME", help=f"encoder model: {', '.join(MODELS)} (default: vit-b16)")
    add("--link", metavar="NAME", help=f"network between devices: {', '.join(LINKS)} (default: wifi)")
    add("--policy", metavar="NAME", help="eviction policy (default: same as edgecache-node)")
    add("--hours", type=float, metavar="H", help="hours to simulate (default: 4)")
    add("--seed", type=int, metavar="S", help="first seed (default: 1)")
    seeds_help = f"number of seeds that must all meet the target (default: {plan.DEFAULT_SEEDS})"
    add("--seeds", type=int, default=plan.DEFAULT_SEEDS, metavar="N", help=seeds_help)
    add("--json", type=Path, metavar="FILE", help="write the results to this file")
    add("--quiet", action="store_true", help="do not show progress")

    description = (
        "Run `cluster` for every combination in a parameter grid. An interrupted sweep resumes where it stopped."
    )
    sweeping = subparsers.add_parser("sweep", help=description, description=description)
    sweeping.set_defaults(run=run_sweep)
    add = sweeping.add_argument
    add("grid", type=Path, metavar="GRID.toml", help="scenario settings, with lists of values to try under [grid]")
    add("--out", type=Path, default=Path("sweep.csv"), metavar="FILE", help=".csv or .parquet (default: sweep.csv)")
    add("--plot", type=Path, metavar="FILE.png", help="save a plot of hit rate against memory and uplink traffic")
    add("--jobs", type=_parse_jobs, default=os.cpu_count() or 1, metavar="N", help="processes (default: one per core)")
    add("--dask", metavar="tcp://HOST:PORT", help="run on the workers of a Dask cluster instead")
    add("--quiet", action="store_true", help="do not show progress")

    description = "Record the distances between a video's frames, without the pixels, for the `video` workload."
    recording = subparsers.add_parser("record", help=description, description=description)
    recording.set_defaults(run=_run_record)
    add = recording.add_argument
    add(
        "source",
        metavar="SOURCE",
        help="a video file or camera; a running node encodes every sampled frame",
    )
    add("--out", type=Path, required=True, metavar="FILE.npz", help="output file")
    add("--fps", type=float, default=5.0, metavar="N", help="frames per second (default: 5)")
    add("--minutes", type=float, default=10.0, metavar="M", help="maximum duration (default: 10)")
    add(
        "--url",
        default=os.environ.get("EDGECACHE_URL"),
        help="node URL (default: EDGECACHE_URL, or same as `edgecache`)",
    )
    add("--quiet", action="store_true", help="do not show progress")

    description = (
        "Compare the hit ratios of eviction policies on traces. Each request is a lookup; each miss is admitted."
    )
    compare = subparsers.add_parser("policies", help=description, description=description)
    compare.set_defaults(run=compare_policies)
    add = compare.add_argument
    names = ", ".join(policies.POLICY_FACTORIES)
    add(
        "--trace",
        type=Path,
        nargs="+",
        required=True,
        metavar="FILE",
        help=f"request logs, or 64-bit keys in {traces.U64_SUFFIX}",
    )
    add(
        "--policy",
        type=_parse_policy,
        nargs="+",
        default=[*policies.POLICY_FACTORIES],
        metavar="NAME",
        help=f"any of: {names}",
    )
    size = compare.add_mutually_exclusive_group().add_argument
    size(
        "--size",
        type=_parse_percentages,
        default="1%,5%,10%",
        metavar="P%,...",
        help="cache sizes, relative to the trace's footprint",
    )
    size(
        "--lru-at", type=_parse_percentage, metavar="P%", help="use the cache size at which LRU reaches this hit ratio"
    )
    add("--json", type=Path, metavar="FILE", help="write the results to this file")
    add("--plot", type=Path, metavar="FILE.png", help="save a plot of hit ratio against cache size")
    add("--jobs", type=_parse_jobs, metavar="N", help="processes (default: one per core, or one for short traces)")
    add("--quiet", action="store_true", help="do not show progress")

    description = (
        "Check invariants under random crashes, partitions, joins, delays and invalidations; report any failing seed."
    )
    soaking = subparsers.add_parser("soak", help=description, description=description)
    soaking.set_defaults(run=run_soak)
    add = soaking.add_argument
    add("--seeds", type=int, default=20, metavar="N", help="number of seeds (default: 20)")
    add("--first", type=int, default=0, metavar="S", help="first seed, to repeat a run")
    add("--minutes", type=float, default=2.0, metavar="M", help="virtual minutes per seed (default: 2)")
    add("--quiet", action="store_true", help="do not show progress")
    return parser


def _run_record(arguments: argparse.Namespace) -> int:
    from .workloads import recording  # Deferred: no other command needs the client.

    return recording.run(arguments)


def _parse_policy(name: str) -> str:
    if name not in policies.POLICY_FACTORIES:
        raise argparse.ArgumentTypeError(
            f"unknown policy {name!r}; choose from {', '.join(policies.POLICY_FACTORIES)}"
            f"{suggest_closest(name, policies.POLICY_FACTORIES)}"
        )
    return name


def _parse_jobs(text: str) -> int:
    jobs = int(text) if text.isascii() and text.isdigit() and len(text) < 10 else 0
    if not 1 <= jobs <= JOBS_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} is not an integer from 1 to {JOBS_MAX}")
    return jobs


def _parse_percentages(text: str) -> list[float]:
    return [_parse_percentage(part.strip()) for part in text.split(",")]


def _parse_percentage(text: str) -> float:
    """Parse a percentage such as "5%" into a fraction in (0, 1]."""
    try:
        percent = float(text.removesuffix("%")) if text.endswith("%") else 0.0
    except ValueError:
        percent = 0.0
    if not 0 < percent <= 100:
        raise argparse.ArgumentTypeError(f"{text!r} is not a percentage above 0% and up to 100%, such as 5%")
    return percent / 100


def _fail(status: int, message: str) -> int:
    """Print `message` to standard error and return `status`."""
    print(f"edgecache-sim: {message}", file=sys.stderr)
    return status
