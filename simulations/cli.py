"""`edgecache-sim`: its commands, flags and exit statuses."""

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
from ..common.command_line import WRONG_USAGE, OneLineParser, nearest
from ..protocol.errors import EdgeCacheError, InvalidValue
from . import outputs, processes, soak
from .consistency.checker import check_history
from .machines.devices import DEVICES, MODELS
from .machines.links import LINKS
from .policies import policies, policies_report, traces
from .results import measure, plan, plots, report, sweep, sweep_plots
from .scenario import SCENARIOS, Scenario, changed, scenario_named
from .workloads.catalogue import WORKLOADS
from .world import InvariantBroken, simulate

DONE, FAILED, INTERRUPTED = 0, 1, 130
JOBS_MAX = 1024
ALONE_MAX = 1_000_000
"""Requests that `policies` replays in one process, if it is not told how many."""
PLAN_SEEDS_MAX = 100
SOAK_MINUTES_MAX = 24.0 * 60


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit status. SystemExit(2) for wrong usage, like argparse."""
    command_line.prepare_streams()
    former = signal.signal(signal.SIGINT, _interrupted)
    try:
        arguments = _parser().parse_args(argv)
        status: int = arguments.run(arguments)
        sys.stdout.flush()
        return status
    except InvalidValue as error:
        return _fail(WRONG_USAGE, str(error))
    except InvariantBroken as error:
        return _fail(FAILED, f"an invariant is broken: {error}")
    except EdgeCacheError as error:  # of the node that `record` asks
        return _fail(FAILED, str(error))
    except BrokenPipeError:  # `edgecache-sim policies ... | head -1`
        command_line.let_go_of_stdout()
        return FAILED
    except OSError as error:
        return _fail(FAILED, f"{error.filename}: {error.strerror}" if error.filename else str(error))
    except KeyboardInterrupt:
        return _fail(INTERRUPTED, "interrupted")
    finally:
        signal.signal(signal.SIGINT, former)


def _interrupted(*_: object) -> NoReturn:
    """End at once on Ctrl-C. Only other processes need tidying; a sweep's rows are written as they come.

    asyncio would cancel the run instead, perhaps at a moment when a node ignores it.
    """
    if multiprocessing.active_children():
        raise KeyboardInterrupt
    # Python's own streams may be in the middle of a line.
    os.write(2, (b"\r\x1b[K" if os.isatty(2) else b"") + b"edgecache-sim: interrupted\n")
    os._exit(INTERRUPTED)


def compare_policies(arguments: argparse.Namespace) -> int:
    """Print the hit ratios of policies on traces as a table, and write the requested files."""
    _check_files(arguments)
    read = [traces.read(path) for path in arguments.trace]
    # To start processes takes about as long as a policy for a million requests.
    sizes = 1 if arguments.lru_at else len(arguments.size)
    requests = sum(len(trace.keys) for trace in read) * sizes * len(arguments.policy)
    jobs = arguments.jobs or (os.cpu_count() or 1 if requests > ALONE_MAX else 1)

    def tell(what: str) -> None:
        if not arguments.quiet:
            print(what, file=sys.stderr, flush=True)

    if arguments.lru_at:
        lru_sizes = _lru_sizes(read, arguments.lru_at, jobs, tell)
        cells = policies.cells_where(read, arguments.policy, lru_sizes)
    else:
        cells = policies.cells(read, arguments.policy, arguments.size)
    done: dict[int, policies.Result] = {}
    for number, result in processes.each(policies.Cell.run, cells, jobs):
        done[number] = result
        tell(f"[{len(done)}/{len(cells)}] {result.trace} at {result.size_fraction:.3%}, {result.policy}")
    results = [done[number] for number in range(len(cells))]
    if arguments.json is not None:
        rows = [dataclasses.asdict(result) for result in results]
        outputs.write_json({"results": rows}, arguments.json)
    if arguments.plot is not None:
        policies_report.plot(results, arguments.plot)
    print(policies_report.table(results))
    return DONE


def _lru_sizes(
    read: Sequence[traces.Trace], hit_ratio: float, jobs: int, tell: Callable[[str], None]
) -> list[int | None]:
    """The size at which LRU has `hit_ratio`, of each trace. InvalidValue if none has one."""
    sizes: dict[int, int | None] = {}
    for number, size in processes.each(partial(policies.lru_size, hit_ratio=hit_ratio), read, jobs):
        sizes[number], trace = size, read[number]
        if size is None:
            tell(f"{trace.name} left out: no size gives more than {1 - len(trace.sizes) / len(trace.keys):.1%}")
        else:
            tell(f"{trace.name}: LRU has {hit_ratio:.1%} at {size / sum(trace.sizes):.3%}")
    if not any(sizes.values()):
        raise InvalidValue(f"--lru-at {hit_ratio * 100:g}%: LRU never has that on any of these traces")
    return [sizes[number] for number in range(len(read))]


def run_cluster(arguments: argparse.Namespace) -> int:
    """Print the result of one scenario as a table, and write the requested files."""
    _check_files(arguments)
    names = ("workload", "device", "devices", "memory", "link", "hours", "seed", "helper", "no_encoder")
    given = {name: value for name in names if (value := getattr(arguments, name)) is not None}
    if arguments.scenario is not None:
        scenario = scenario_named(arguments.scenario, given)
    elif arguments.workload is not None:
        scenario = changed(Scenario(name=Path(arguments.workload).name), given)
    else:
        raise InvalidValue("expected --scenario NAME, or --workload FILE for a log of your own")
    with outputs.progress_bar(scenario.name, quiet=arguments.quiet) as progress:
        record = simulate(scenario, progress.update)
    result = measure.summary(record)
    if arguments.json is not None:
        outputs.write_json(result, arguments.json)
    if arguments.plot is not None:
        plots.plot(record, result, arguments.plot)
    print(report.table(result))
    return DONE


def _check_files(arguments: argparse.Namespace) -> None:
    """Check before the long run that the requested files can be written."""
    if (path := getattr(arguments, "json", None)) is not None:
        outputs.check_writable(path)
    if (path := getattr(arguments, "plot", None)) is not None:
        outputs.check_picture(path)


def run_sweep(arguments: argparse.Namespace) -> int:
    """Run every combination of a grid, and write one file."""
    sweep.check_out(arguments.out)
    _check_files(arguments)
    scenarios = sweep.scenarios_of(arguments.grid)
    rows = {}
    with outputs.progress_bar(arguments.grid.stem, quiet=arguments.quiet) as progress:
        for number, row in sweep.run(scenarios, arguments.out, arguments.jobs, arguments.dask):
            rows[number] = row
            progress.update(len(rows) / len(scenarios), f"{len(rows)} of {len(scenarios)} runs")
    in_order = [row for _, row in sorted(rows.items())]
    if arguments.plot is not None:
        sweep_plots.plot_sweep(in_order, arguments.plot)
    print(report.sweep_table(in_order))
    return DONE


def run_plan(arguments: argparse.Namespace) -> int:
    """Print the smallest cluster that keeps a promise; exit status 1 if there is none."""
    _check_files(arguments)
    if not 0 < arguments.p95_ms < math.inf:
        raise InvalidValue(f"--p95-ms {arguments.p95_ms:g}: expected more than 0 and a number")
    if not 1 <= arguments.seeds <= PLAN_SEEDS_MAX:
        raise InvalidValue(f"--seeds {arguments.seeds}: expected 1 to {PLAN_SEEDS_MAX}")
    names = ("device", "workload", "devices", "model", "link", "hours", "seed", "policy")
    given = {name: value for name in names if (value := getattr(arguments, name)) is not None}
    if arguments.encode_ms is not None:
        given["device"] = {"kind": arguments.device or "rpi5", "encode_ms": arguments.encode_ms}
    scenario = changed(Scenario(name="plan", hours=4.0), given)
    dataclasses.replace(scenario, seed=scenario.seed + arguments.seeds - 1)  # checked now, before hours are spent on it

    def begin(what: str) -> None:
        if not arguments.quiet:
            print(what, file=sys.stderr, flush=True)

    found = plan.plan(scenario, arguments.p95_ms, arguments.seeds, begin)
    if arguments.json is not None:
        outputs.write_json(plan.as_json(found), arguments.json)
    print(plan.report(found, scenario, arguments.p95_ms, arguments.seeds))
    return DONE if found.best is not None else FAILED


def run_soak(arguments: argparse.Namespace) -> int:
    """Simulate random days; InvariantBroken names the first seed that fails."""
    if arguments.seeds < 1:
        raise InvalidValue(f"--seeds {arguments.seeds}: expected 1 or more")
    if not 0 < arguments.minutes <= SOAK_MINUTES_MAX:
        raise InvalidValue(f"--minutes {arguments.minutes:g}: expected more than 0 and at most {SOAK_MINUTES_MAX:g}")
    logging.getLogger("edgecache").setLevel(logging.CRITICAL)  # failures are intended here
    happened: Counter[str] = Counter()
    with outputs.progress_bar("soak", quiet=arguments.quiet) as progress:
        for number in range(arguments.seeds):
            happened.update(soak.soak(arguments.first + number, arguments.minutes))
            happened.update(check_history(arguments.first + number, rounds=max(1, round(1.5 * arguments.minutes))))
            progress.update((number + 1) / arguments.seeds, f"{number + 1} of {arguments.seeds} seeds")
    counted = ", ".join(f"{count:,} × {what}" for what, count in happened.most_common())
    print(f"{arguments.seeds} seeds of {arguments.minutes:g} virtual minutes, no invariant broken: {counted}")
    return DONE


def _parser() -> argparse.ArgumentParser:
    parser = OneLineParser(prog="edgecache-sim", description="Simulate edgecache on recorded and on invented days.")
    subparsers = parser.add_subparsers(required=True, metavar="COMMAND")

    days = f"a made-up day ({', '.join(WORKLOADS)}), or your log: who needed which picture, when"
    kinds = f"kind of device: {', '.join(DEVICES)}"
    about = "A cluster of real nodes on virtual time: hits of each tier, latency, bytes, money and energy."
    scenarios = "\n".join(f"  {scenario.name:16} {scenario.about}" for scenario in SCENARIOS.values())
    cluster = subparsers.add_parser(
        "cluster", help=about, description=about, epilog=f"scenarios:\n{scenarios}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    cluster.set_defaults(run=run_cluster)
    add = cluster.add_argument
    add("--scenario", metavar="NAME|FILE.toml", help="one of those below, or your own")
    add("--workload", metavar="NAME|FILE", help=days)
    add("--devices", type=int, metavar="N", help="number of devices")
    add("--profile", dest="device", metavar="NAME", help=kinds)
    add("--memory", metavar="SIZE", help="memory for features on each, such as 128MiB")
    add("--link", metavar="NAME", help=f"how they are connected: {', '.join(LINKS)}")
    add("--hours", type=float, metavar="H", help="hours of requests")
    add("--seed", type=int, metavar="S", help="the same seed gives the same run")
    add("--helper", metavar="KIND", help=f"one more device that encodes for the others: {', '.join(DEVICES)}; none")
    add("--no-encoder", action="store_true", default=None, help="only the helper encodes")
    add("--json", type=Path, metavar="FILE", help="write the result there")
    add("--plot", type=Path, metavar="FILE.png", help="draw it there")
    add("--quiet", action="store_true", help="show no progress")

    about = "The smallest memory, then the fewest copies, then the slowest uplink that keep p95 below a number."
    planning = subparsers.add_parser("plan", help=about, description=about)
    planning.set_defaults(run=run_plan)
    add = planning.add_argument
    add("--p95-ms", type=float, required=True, metavar="MS", help="latency limit for 95 %% of requests")
    add("--devices", type=int, metavar="N", help="number of devices (default: 8, also for a log with another number)")
    add("--profile", dest="device", metavar="NAME", help=f"{kinds} (default: rpi5)")
    add("--encode-ms", type=float, metavar="MS", help="what `edgecache-encoder bench` measures there, if you have it")
    add("--workload", metavar="NAME|FILE", help=f"{days} (default: retail)")
    add("--model", metavar="NAME", help=f"model of their encoder: {', '.join(MODELS)} (default: vit-b16)")
    add("--link", metavar="NAME", help=f"how they are connected: {', '.join(LINKS)} (default: wifi)")
    add("--policy", metavar="NAME", help="eviction policy (default: that of nodes)")
    add("--hours", type=float, metavar="H", help="hours to simulate (default: 4)")
    add("--seed", type=int, metavar="S", help="first seed (default: 1)")
    seeds = f"seeds that must keep the promise, each a day of its own (default: {plan.SEEDS})"
    add("--seeds", type=int, default=plan.SEEDS, metavar="N", help=seeds)
    add("--json", type=Path, metavar="FILE", help="write the result there")
    add("--quiet", action="store_true", help="show no progress")

    about = "Runs of `cluster` for every combination of the lists in a file's [grid]; goes on where it stopped."
    sweeping = subparsers.add_parser("sweep", help=about, description=about)
    sweeping.set_defaults(run=run_sweep)
    add = sweeping.add_argument
    add("grid", type=Path, metavar="GRID.toml", help="settings of a scenario, and in [grid] lists of them")
    add("--out", type=Path, default=Path("sweep.csv"), metavar="FILE", help=".csv or .parquet (default: sweep.csv)")
    add("--plot", type=Path, metavar="FILE.png", help="draw hit rate over memory and uplink there")
    add("--jobs", type=_jobs, default=os.cpu_count() or 1, metavar="N", help="processes (default: one a core)")
    add("--dask", metavar="tcp://HOST:PORT", help="run on the workers of a Dask cluster instead")
    add("--quiet", action="store_true", help="show no progress")

    about = "What a camera shows, as numbers: how far apart its frames are. For the workload `video`."
    recording = subparsers.add_parser("record", help=about, description=about)
    recording.set_defaults(run=_record)
    add = recording.add_argument
    add(
        "source",
        metavar="SOURCE",
        help="a film or a camera; a node encodes every frame of it meanwhile",
    )
    add("--out", type=Path, required=True, metavar="FILE.npz", help="write it there")
    add("--fps", type=float, default=5.0, metavar="N", help="frames a second (5)")
    add("--minutes", type=float, default=10.0, metavar="M", help="of a camera, or of a film's beginning (10)")
    add("--url", default=os.environ.get("EDGECACHE_URL"), help="the node to ask (EDGECACHE_URL, or as `edgecache`)")
    add("--quiet", action="store_true", help="show no progress")

    about = "Hit ratios of eviction policies on traces; each request is a look-up, and each miss is admitted."
    compare = subparsers.add_parser("policies", help=about, description=about)
    compare.set_defaults(run=compare_policies)
    add = compare.add_argument
    names = ", ".join(policies.MAKERS)
    add(
        "--trace", type=Path, nargs="+", required=True, metavar="FILE", help=f"logs, or keys of 64 bits as {traces.U64}"
    )
    add("--policy", type=_policy, nargs="+", default=[*policies.MAKERS], metavar="NAME", help=f"some of {names}")
    size = compare.add_mutually_exclusive_group().add_argument
    size("--size", type=_sizes, default="1%,5%,10%", metavar="P%,...", help="shares of all that the trace requests")
    size("--lru-at", type=_size, metavar="P%", help="or for each trace the size at which LRU has this hit ratio")
    add("--json", type=Path, metavar="FILE", help="write the results there")
    add("--plot", type=Path, metavar="FILE.png", help="draw hit ratio over size there")
    add("--jobs", type=_jobs, metavar="N", help="processes (default: one a core, or one for short traces)")
    add("--quiet", action="store_true", help="show no progress")

    about = (
        "Random kills, splits, joins, slow devices and invalidations; checks every promise, and names a failing seed."
    )
    soaking = subparsers.add_parser("soak", help=about, description=about)
    soaking.set_defaults(run=run_soak)
    add = soaking.add_argument
    add("--seeds", type=int, default=20, metavar="N", help="number of seeds (default: 20)")
    add("--first", type=int, default=0, metavar="S", help="first seed, to repeat a run")
    add("--minutes", type=float, default=2.0, metavar="M", help="virtual minutes per seed (default: 2)")
    add("--quiet", action="store_true", help="show no progress")
    return parser


def _record(arguments: argparse.Namespace) -> int:
    from .workloads import recording  # the client, which nothing else here needs

    return recording.run(arguments)


def _policy(name: str) -> str:
    if name not in policies.MAKERS:
        raise argparse.ArgumentTypeError(
            f"there is no policy {name!r}; choose from {', '.join(policies.MAKERS)}{nearest(name, policies.MAKERS)}"
        )
    return name


def _jobs(text: str) -> int:
    jobs = int(text) if text.isascii() and text.isdigit() and len(text) < 10 else 0
    if not 1 <= jobs <= JOBS_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number from 1 to {JOBS_MAX}")
    return jobs


def _sizes(text: str) -> list[float]:
    return [_size(part.strip()) for part in text.split(",")]


def _size(text: str) -> float:
    try:
        percent = float(text.removesuffix("%")) if text.endswith("%") else 0.0
    except ValueError:
        percent = 0.0
    if not 0 < percent <= 100:
        raise argparse.ArgumentTypeError(f"{text!r} is not a share above 0 % and up to 100 %, such as 5%")
    return percent / 100


def _fail(status: int, why: str) -> int:
    print(f"edgecache-sim: {why}", file=sys.stderr)
    return status
