"""Times a kiosk that fetches a server's states over a limited link, against its own prefill and llama.cpp alone.

    python -m benchmarks.cached.kiosk_states MODEL.gguf MMPROJ.gguf [--photos 3]

It takes the files of `kiosk.py`, and needs root for two network namespaces. The kiosk has a read-only token, one
thread and a node with `--memory 64MiB` that holds the photographs' tokens. Each figure is a median of
wall time, after a visit that has loaded the model's weights.
The floor of a transfer is the state's size divided by the link's rate.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

import edgecache
import numpy as np
from edgecache.encoder.runtimes.processor import get_processor_name

from benchmarks.cached.kiosk import VISIT, GuideProcess, examine_model, read_peak_mib, save_photos
from benchmarks.compare.namespaces import enter_namespace
from benchmarks.support.report import Table, seconds
from tests.system.lan import Lan
from tests.system.nodes import CLIENT, Nodes, until

SERVER, KIOSK = 1, 2
QUEUE_MS = 400  # As in a cheap router. A short queue would hide a transfer that is not paced.
SHORT_ANSWER = 8


class Site:
    def __init__(self, stack, options):
        self.stack = stack
        self.scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
        spec, self.encoder, size, first_word = examine_model(options.model, options.mmproj)
        self.settings = {"model": options.model, "flash": False, "first_word": first_word, "is_wall_time": True}
        self.warm_up, *self.photos = save_photos(self.scratch, size)[: options.photos + 1]
        self.key = str(self.scratch / "cluster.key")
        run_client("key", "new", self.key)
        self.token = run_client("key", "token", "--read-only", self.key).strip()
        self.lan = Lan()
        stack.callback(self.lan.remove)
        self.lan.add_switch()
        self.nodes = Nodes(self.scratch)
        stack.callback(self.nodes.kill_all)
        self.server = self.start_node(SERVER, "--encoder", spec, "--listen", f"10.99.0.{SERVER}:7440")
        self.kiosk = self.start_node(KIOSK, "--no-encoder", "--seed", f"10.99.0.{SERVER}:7441")
        stack.enter_context(self.enter(KIOSK))
        self.owner = stack.enter_context(edgecache.SyncClient(self.server.url, cluster_key=self.key, timeout_s=600))
        self.visitor = stack.enter_context(edgecache.SyncClient(self.kiosk.url, token=self.token))
        self.wait_until_joined()

    def enter(self, device):
        return enter_namespace(self.lan.inside(device)[-1])

    def start_node(self, device, *flags):
        self.lan.add_device(device)
        shared = "--no-mdns", "--cluster-key", self.key, "--memory", "64MiB", "--disk", "1GiB"
        with self.enter(device):
            return self.nodes.start(*shared, *flags, "--peer-listen", f"10.99.0.{device}:7441")

    def wait_until_joined(self):
        def list_states():
            return [member["state"] for each in (self.owner, self.visitor) for member in each.cluster()["members"]]

        until(lambda: list_states() == ["alive"] * 4, "two members")

    def limit(self, mbit_per_s):
        burst = f"{max(16, mbit_per_s // 4)}kb"
        command = f"tc qdisc replace dev eth0 root tbf rate {mbit_per_s}mbit burst {burst} latency {QUEUE_MS}ms"
        for device in SERVER, KIOSK:
            subprocess.run([*self.lan.inside(device), *command.split()], check=True)

    def open_guide(self, stack, device=KIOSK, **settings):
        """Return a guide with an empty directory of states."""
        cache = tempfile.mkdtemp(dir=self.scratch)
        if "mmproj" in settings:
            settings["states"] = f"{cache}/states"
        elif device == KIOSK:
            settings |= {"url": self.kiosk.url, "token": self.token, "encoder": self.encoder}
        else:
            settings |= {"url": self.server.url, "key": self.key, "encoder": self.encoder}
        with self.enter(device):
            guide = GuideProcess(stack, cache, **self.settings, **settings)
        visit_briefly(guide, self.warm_up)
        return guide

    @contextmanager
    def hang_server(self):
        self.server.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.server.process.send_signal(signal.SIGCONT)
        self.wait_until_joined()


def run_client(*arguments):
    return subprocess.run([sys.executable, "-c", CLIENT, *arguments], check=True, capture_output=True, text=True).stdout


def visit_briefly(guide, photo):
    return guide.visit(photo, VISIT[:1], SHORT_ANSWER)[0]


def time_new_photos(site, mbit_per_s, condition=ExitStack):
    """Return the first token's time at a new kiosk and at one that never fetches, and how often the fetch has won."""
    times, wins = [], 0
    with ExitStack() as stack:
        site.limit(1000)
        guide, alone = site.open_guide(stack), site.open_guide(stack, never_fetches=True)
        site.limit(mbit_per_s)
        for photo in site.photos:
            with condition():
                turn = visit_briefly(guide, photo)
            times.append((turn["first_s"], visit_briefly(alone, photo)["first_s"]))
            wins += turn["is_fetched"]
    return *np.median(times, axis=0), wins


def time_lookups(site, mbit_per_s):
    """Return the latencies of misses on the kiosk's node, which asks the server, while states are in transit."""
    latencies = []
    with ExitStack() as stack, ThreadPoolExecutor(1) as pool:
        guide = site.open_guide(stack)
        site.limit(mbit_per_s)
        for photo in site.photos:
            visit = pool.submit(visit_briefly, guide, photo)
            while not visit.done():
                received = site.visitor.stats()["bytes_in"]
                started = time.perf_counter()
                assert site.visitor.get(os.urandom(32), encoder=site.encoder) is None
                elapsed_s = time.perf_counter() - started
                time.sleep(0.02)
                if site.visitor.stats()["bytes_in"] > received:
                    latencies.append(elapsed_s)
    return latencies


def compare(site, mmproj):
    for photo in site.warm_up, *site.photos:
        site.owner.encode(photo)
        assert site.visitor.get(photo, encoder=site.encoder)
    theirs = site.open_guide(site.stack, mmproj=mmproj)
    their_new_s = median(visit_briefly(theirs, photo)["first_s"] for photo in site.photos)
    new = {"nobody shares": (*time_new_photos(site, 1000), None)}

    with ExitStack() as stack:
        server = site.open_guide(stack, SERVER, shares=True)
        for photo in site.photos:
            visit_briefly(server, photo)
    states = site.owner.stats()["states"]
    assert states["items"] == len(site.photos) + 1, states
    state_bytes = states["used_bytes"] / states["items"]
    for mbit_per_s in 1000, 40, 2:
        new[f"{mbit_per_s:,} Mbit/s"] = *time_new_photos(site, mbit_per_s), 8 * state_bytes / (1e6 * mbit_per_s)
    new["the server hangs"] = *time_new_photos(site, 1000, site.hang_server), None

    ours = site.open_guide(site.stack)
    assert all(visit_briefly(ours, photo)["is_fetched"] for photo in site.photos)
    visits = [[guide.visit(photo) for guide in (ours, theirs)] for photo in site.photos * 4]
    known = np.median([[turns[0]["first_s"] for turns in pair] for pair in visits], axis=0)
    later = np.median([[turns[index]["first_s"] for turns in pair] for pair in visits for index in (1, 2)], axis=0)

    rows = []
    for name, (elapsed_s, prefill_s, wins, floor_s) in new.items():
        target_s = 1.1 * prefill_s + 0.3
        if floor_s is not None and not name.startswith("2 "):
            target_s = min(known[0] + 1.3 * floor_s + 0.3, prefill_s)
        label = f"New to the kiosk: {name} ({wins} of {len(site.photos)} fetched)"
        rows.append(describe(label, elapsed_s, their_new_s, seconds(prefill_s), seconds(target_s)))
    rows += [describe("A known photograph", *known), describe("A follow-up", *later)]
    header = ["First token", "edgecache", "Its prefill", "Target", "llama.cpp", "Speed"]
    print(Table(get_processor_name(), header, rows).markdown())
    program, their_mib, node = (read_peak_mib(each.process.pid) for each in (ours, theirs, site.kiosk))
    print(f"Peak memory: {program:.0f} MiB and {node:.0f} MiB for the node, against {their_mib:.0f} MiB", end=" ")
    print(f"({(program + node) / their_mib:.2f} times as much). A state takes {state_bytes / 1e6:.1f} MB.")
    lookups = time_lookups(site, 40)
    print(
        f"Lookups during a transfer at 40 Mbit/s: {len(lookups)}, with a median of {seconds(median(lookups))}", end=""
    )
    print(f" and at most {seconds(max(lookups))}.")


def describe(name, ours_s, theirs_s, prefill="", target=""):
    return [name, seconds(ours_s), prefill, target, seconds(theirs_s), f"{theirs_s / ours_s:.2f} ×"]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("mmproj")
    parser.add_argument("--photos", type=int, default=3, choices=range(2, 12), metavar="N")
    options = parser.parse_args()
    with ExitStack() as stack:
        compare(Site(stack, options), options.mmproj)


if __name__ == "__main__":
    main()
