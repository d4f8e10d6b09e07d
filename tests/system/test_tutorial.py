"""The Python tutorial prints exactly what it shows, against the one node that it tells the reader to start."""

import doctest
import re
import shlex
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/python.md"


def test_tutorial_prints_what_it_shows(dinov2_small, nodes, monkeypatch):
    text = PAGE.read_text()
    flags = shlex.split(re.search(r"^edgecache-node (.*)", text, re.M)[1])
    monkeypatch.setenv("EDGECACHE_URL", nodes.start(*flags, "--no-mdns").url)
    monkeypatch.chdir(ROOT)
    # doctest would take a closing fence for output.
    tutorial = doctest.DocTestParser().get_doctest(text.replace("```\n", "\n"), {}, PAGE.name, str(PAGE), 0)
    report = []
    failed, attempted = doctest.DocTestRunner(verbose=False).run(tutorial, out=report.append)
    assert attempted == text.count("\n>>> ") > 0
    assert not failed, "".join(report)
