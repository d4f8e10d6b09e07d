"""Prefill each photograph of a catalog once, and keep the model's states on this device's node for all kiosks.

    python examples/museum_prefill.py ENCODER MODEL.gguf digests.txt [--system "You are a museum guide."]

It needs the `llama` extra. ENCODER is a name that `edgecache status` shows, and digests.txt is what `edgecache put`
printed. A kiosk uses these states only if it has the same MODEL.gguf, system prompt, namespace and `flash_attn`. Run
this again to resume, or after adding photographs. See docs/kiosk.md.
"""

import argparse
import math
import re
import sys
from pathlib import Path

import edgecache
from llama_cpp import Llama
from tqdm import tqdm


def read_digests(path):
    text = path.read_bytes().replace(b"\0", b"").lower()  # PowerShell writes UTF-16.
    digests = list(dict.fromkeys(match.decode() for match in re.findall(rb"sha256:[0-9a-f]{64}", text)))
    if not digests:
        sys.exit(f"{path} has no sha256:DIGEST. Write it with: edgecache put catalog/ > {path}")
    return digests


def advise_disk(stats, state_bytes, count):
    """Return the `--disk` with room for `count` states of about `state_bytes`, beside the node's indexed files."""
    total_bytes = 1.1 * state_bytes * count  # States differ in size.
    indexed_bytes = stats["tiers"].get("disk", {}).get("protected_bytes", 0)
    disk_mib = max(16, max(2.11 * total_bytes, 1.32 * (total_bytes + indexed_bytes)) / 2**20)  # A node's minimum is 16.
    return f"--disk {math.ceil(disk_mib / 1024)}GiB" if disk_mib > 1024 else f"--disk {math.ceil(disk_mib)}MiB"


def prefill_all(llm, client, digests, start):
    """Return the number of photographs that have a shared state, and print why any other has none."""
    count = 0
    for digest in tqdm(digests, unit="photo", mininterval=1 if sys.stderr.isatty() else 10):
        chat = [*start, {"role": "user", "content": [{"type": "image_url", "image_url": {"url": digest}}]}]
        try:
            llm.create_chat_completion(chat, max_tokens=1)
        except (edgecache.Refused, edgecache.InconclusiveMiss) as error:
            tqdm.write(f"{digest[:19]}: {error}", file=sys.stderr)
            continue
        info = edgecache.cache_info(llm)
        stats = client.stats()
        room_bytes = stats["states"]["capacity_bytes"]
        if info.state_bytes > room_bytes:
            disk = advise_disk(stats, info.state_bytes / (count + 1), len(digests))
            sys.exit(f"\nThe states of {len(digests):,} photographs do not fit. Restart the node with {disk}.")
        if info.unshared_states:
            sys.exit("\nThe node has not stored a state, for the reason above.")
        count += 1
    return count


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("encoder")
    parser.add_argument("model")
    parser.add_argument("digests", type=Path)
    parser.add_argument("--system", metavar="TEXT", help="the kiosks' system prompt, if they have one")
    parser.add_argument("--n-ctx", type=int, default=2048, metavar="N", help="the kiosks' n_ctx (default: 2048)")
    parser.add_argument("--flash-attn", action="store_true", help="if the kiosks have flash_attn=True")
    arguments = parser.parse_args()
    start = [] if arguments.system is None else [{"role": "system", "content": arguments.system}]
    try:
        digests = read_digests(arguments.digests)
        with edgecache.SyncClient() as client:
            options = {"n_ctx": arguments.n_ctx, "flash_attn": arguments.flash_attn}
            llm = Llama(arguments.model, n_gpu_layers=-1, verbose=False, **options)
            llm = edgecache.cached(llm, encoder=arguments.encoder, client=client, share_states=True)
            replaced_before = client.stats().get("states", {}).get("evictions", 0)
            count = prefill_all(llm, client, digests, start)
            replaced = client.stats().get("states", {}).get("evictions", 0) - replaced_before
    except (edgecache.EdgeCacheError, OSError, ValueError) as error:
        sys.exit(f"\n{error}")
    except KeyboardInterrupt:
        print("\nInterrupted. Run this again to resume.", file=sys.stderr)
        sys.exit(130)
    if not count:
        sys.exit(f"No photograph has tokens of {arguments.encoder}. Check that name, and the namespace of the `put`.")
    info = edgecache.cache_info(llm)
    print(
        f"{count:,} of {len(digests):,} photographs have a shared state ({info.state_bytes / 1e6:,.1f} MB): "
        f"{info.prefills:,} prefilled, {count - info.prefills:,} already shared."
    )
    if replaced:
        print(f"They have replaced {replaced:,} earlier states. To keep those too, raise the node's --disk.")
    sys.exit(count < len(digests))


if __name__ == "__main__":
    main()
