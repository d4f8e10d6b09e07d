"""Every command that reads a log keeps its models and versions apart."""

import json

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations import cli
from edgecache.simulations.policies import traces
from edgecache.simulations.workloads.log import read_log

A = "a" * 64
OLD = f"time,device,digest\n1,till,{A}\n4,till,{A}\n"
NEW = f"time,device,digest,encoder\n2,door,{A},faces@1\n3,door,{A},faces@1\n"
ENCODERS = [("faces", "1"), ("faces", "2"), ("goods", "1"), ("faces", "1")]


@pytest.fixture
def write(tmp_path):
    def write(text):
        (path := tmp_path / "log.csv").write_text(text)
        return path

    return write


def read_both(path):
    """Return the entry of each request, numbered in time order, and the warnings. Both readers must agree."""
    requests, trace = read_log(path), traces.read(path)
    assert (requests.images.tolist(), tuple(requests.warnings)) == (trace.keys, trace.warnings)
    assert len(set(requests.digests)) == len(trace.sizes)
    order = list(dict.fromkeys(trace.keys))
    return [order.index(key) for key in trace.keys], requests.warnings


@pytest.mark.parametrize(
    ("header", "row"),
    [
        ("time,device,digest,encoder\n", f"{{}},cam,{A},{{}}@{{}}\n"),
        ("Time;Model;Model version;Camera;Image\n", "{}; {} ;{};cam;a.jpg\n"),
        ("", '{{"ts": {}, "host": "cam", "url": "a.jpg", "model": "{}", "version": {}}}\n'),
    ],
)
def test_each_model_and_version_has_its_own_entries(write, header, row):
    entries, (warning,) = read_both(write(header + "".join(row.format(n, *each) for n, each in enumerate(ENCODERS))))
    assert entries == [0, 1, 2, 0]
    assert warning.startswith("the log has 3 encoders (faces@1, faces@2, goods@1); they share no features")


def test_only_a_log_without_encoders_gets_a_note(write):
    assert read_both(write(NEW)) == ([0, 0], [])
    note = "the log names no encoder, so the replay assumes that all requests are for one model"
    assert read_both(write(OLD)) == ([0, 0], [note])
    assert read_both(write("time,device,image,version\n1,a,x,HTTP/1.1\n2,a,x,HTTP/2\n")) == ([0, 0], [note])
    assert traces.read(write("time,key\n1,a\n")).warnings == ()


@pytest.mark.parametrize(
    "text",
    [OLD + NEW, NEW + OLD, OLD + NEW.replace("time,", "TIME ,"), f"{NEW}digest,device,time\n{A},till,1\n{A},till,4\n"],
)
def test_old_and_new_logs_can_be_concatenated(write, text):
    entries, (warning,) = read_both(write(text))
    assert entries == [0, 1, 1, 0]
    assert warning.startswith("2 of 4 requests name no encoder")


def test_node_log_without_its_header_is_read(write):
    requests = read_log(write(f"1,cam,{A},\n2,cam,{A},a@1\n3,cam,{A},b@1\n4,cam,{A},a@1\n"))
    assert (requests.images.tolist(), requests.sizes) == ([0, 1, 2, 1], None)


def test_extra_cell_without_a_header_is_not_taken_for_an_encoder(write):
    with pytest.raises(InvalidValue, match="is not time,key"):
        traces.read(write("0,5,a,100\n"))


def test_names_in_the_warning_are_bounded_and_escaped(write):
    rows = "".join(f'{n},cam,a,"\x1b[2J\n{"x" * 500}{n}"\n' for n in range(2000))
    _, (warning,) = read_both(write("time,device,image,encoder\n" + rows))
    assert "2,000 encoders" in warning
    assert warning.isprintable()
    assert len(warning) < 300


@pytest.mark.parametrize(("second", "hit_rate"), [("faces@1", 0.5), ("faces@2", 0.0), ("goods@1", 0.0)])
def test_devices_share_only_with_the_same_encoder(write, tmp_path, second, hit_rate):
    rows = [f"{n},till,{n}.jpg,faces@1\n{n + 5},door,{n}.jpg,{second}\n" for n in range(4)]
    path, out = write("time,device,image,encoder\n" + "".join(rows)), tmp_path / "out.json"
    assert cli.main(["cluster", "--workload", str(path), "--jobs", "1", "--quiet", "--json", str(out)]) == 0
    result = json.loads(out.read_text())
    assert result["comparison"]["cluster"]["hit_rate"] == result["best_hit_rate"] == hit_rate
