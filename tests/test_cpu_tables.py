"""A benchmark replaces only its own machine's column, and the README quotes published figures."""

import pytest

from benchmarks.support.cpu_tables import ROOT, UNMEASURED, name_machine, read_columns, write_column
from benchmarks.support.report import split_document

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


def test_machines_of_one_name_differ_by_instruction_set_and_cores():
    assert name_machine("AMD EPYC", "avx2-amd", 2) == name_machine("AMD EPYC", "avx2", 2)
    assert name_machine("AMD EPYC", "avx512-vnni-amd", 4) == "AMD EPYC with AVX512-VNNI, 4 cores"


def test_readme_has_the_table_that_its_benchmark_published():
    writer = "benchmarks.network.headline"
    table = split_document(ROOT / "README.md", writer)[1].strip()
    assert " ms |" in table
    assert table in split_document(ROOT / "docs/benchmarks.md", writer)[1]
