"""A benchmark replaces only its own machine's column, and the README quotes published figures."""

import pytest
from edgecache.encoder.native.kernels import choose_kernel

from benchmarks.network import headline
from benchmarks.support.cpu_tables import ROOT, UNMEASURED, read_columns, write_column
from benchmarks.support.report import name_processor, provenance, split_document

WRITER = "python -m benchmarks.example"


@pytest.fixture
def page(tmp_path):
    path = tmp_path / "page.md"
    path.write_text(f"Before\n<!-- written by `{WRITER}`: begin -->\n<!-- written by `{WRITER}`: end -->\n| After |\n")
    write_column(path, WRITER, "Times", "A", {"Ours": "90 ms, 1.50×", "Theirs": "135 ms"})
    write_column(path, WRITER, "Times", "B", {"Ours": "1,100 ms, 0.90×", "Theirs": "990 ms", "Old": "1 ms"})
    return path


def test_run_replaces_its_whole_column_and_nothing_else(page):
    write_column(page, WRITER, "Times", "B", {"Ours": "2 ms", "New": "3 ms"})
    assert read_columns(page, WRITER) == {
        "A": {"Ours": "90 ms, 1.50×", "Theirs": "135 ms", "New": UNMEASURED},
        "B": {"Ours": "2 ms", "Theirs": UNMEASURED, "New": "3 ms"},
    }
    first, *_, last = page.read_text(encoding="utf-8").splitlines()
    assert (first, last) == ("Before", "| After |")


def test_rows_that_a_run_lacks_stay_in_place(page):
    write_column(page, WRITER, "Times", "A", {"Ours": "2 ms", "New": "3 ms", "Old": "4 ms"})
    assert list(read_columns(page, WRITER)["A"]) == ["Ours", "New", "Theirs", "Old"]


def test_processors_of_one_name_differ_by_instruction_set():
    assert name_processor("AMD EPYC", "avx2-amd") == name_processor("AMD EPYC", "avx2") == "AMD EPYC with AVX2"
    assert name_processor("AMD EPYC", "avx512-vnni-amd") == "AMD EPYC with AVX512-VNNI"
    assert name_processor("Intel(R) Xeon(R) CPU @ 2.00GHz", "avx512") == "Intel Xeon 2.00GHz with AVX512"


def test_provenance_names_the_instruction_set():
    assert name_processor("", choose_kernel()) in provenance("command", "2027-01-01", {}, ())


@pytest.mark.parametrize(
    ("miss_s", "conclusion"),
    [
        (0.02, "saves no time for `dinov2-small`, because"),
        (0.1, "a fetch is faster than a miss, as it is here"),
    ],
)
def test_headline_says_whether_a_cluster_saves_time(miss_s, conclusion):
    small = {"transformers": 0.2, "encoder": miss_s, "peer": 0.04, "memory": 0.001}
    large = {"transformers": 20, "encoder": 7, "peer": 0.2, "memory": 0.003}
    results = [
        headline.Result(headline.COLUMNS[0], 72, small, 100_000, 400_000),
        headline.Result(headline.COLUMNS[1], 3, large, 500_000, 2_000_000),
    ]
    text = " ".join(headline.format_results(results, "A CPU").split())
    assert conclusion in text
    assert "Wi-Fi | 40 ms | 200 ms |" in text
    assert "medians of 72 and 3 " in text


def test_readme_has_the_table_that_its_benchmark_published():
    writer = "benchmarks.network.headline"
    table = split_document(ROOT / "README.md", writer)[1].strip()
    assert " ms |" in table
    assert table in split_document(ROOT / "docs/benchmarks.md", writer)[1]
