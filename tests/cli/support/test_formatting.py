import sys

from edgecache.cli.support.formatting import format_encoder_table


def test_long_encoder_stays_whole_and_the_figures_stay_aligned(monkeypatch):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "100")
    long = "torch:Model@" + "x" * 70
    rows = [{"encoder": name, "entries": 8, "bytes": 9, "hits": 1, "saved_seconds": 2} for name in ("small@1", long)]
    assert format_encoder_table({"by_encoder": rows, "counted_s_ago": 0}, "HERE")[1:] == [
        "HERE     ENTRIES  SIZE  HITS  TIME SAVED",
        "small@1        8   9 B     1       2.0 s",
        long,
        "               8   9 B     1       2.0 s",
    ]
