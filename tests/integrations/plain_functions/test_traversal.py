"""Which programs share their results with another device, and which must not."""

import importlib
import os
import sys

import pytest
from edgecache.integrations.plain_functions import traversal

from tests.integrations.fake_client import FakeClient

from .helpers import bypasses
from .programs import choose, load, write

EMBED = "\n@cached\ndef embed(x): "
TORCH = "import torch\nnet = torch.nn.Sequential(torch.nn.Linear(1, 300), torch.nn.ReLU()).requires_grad_(False)\n"
TORCH += "net[0].weight.fill_(1), net[0].bias.fill_(0)\n"
RUN_NET = EMBED + "return net(torch.tensor([float(x)])).sum().item()"
BORROW = EMBED + "\n    model = pool.get()\n    try:\n        return model(x)\n    finally:\n        pool.put(model)"
SCALE = (
    "import queue\nclass Scale:\n    def __init__(self, n): self.n = n\n    def __call__(self, x): return x * self.n\n"
)

SHARED = {
    "size of a pool": SCALE + "pool = queue.Queue()\nfor _ in range(<<1||3>>): pool.put(Scale(2))" + BORROW,
    "progress queue": "import queue\nq = queue.SimpleQueue()\nq.put(<<1||2>>)" + EMBED + "return q.put(x) or x",
    "shared counter": "import multiprocessing\nn = multiprocessing.Value('i', <<0||5>>)"
    + EMBED
    + "\n    with n.get_lock():\n        n.value += 1\n    return x",
    "layout and hints": "<<def f(x): return x||def f(x: int) -> int:\n    'Text.'\n    y: int\n    return x  # No.>>"
    + EMBED
    + "return f(x)",
    "unread option": "args = argparse.Namespace(size=2, out=<<1||2>>)" + EMBED + "return x * args.size",
    "unread item": "options = {'size': 2, 'out': <<1||2>>}" + EMBED + "return x * options['size']",
    "unread class attribute": "class C:\n    SIZE = 2\n    OUT = <<1||2>>" + EMBED + "return x * C.SIZE",
    "unused method": "class C:\n    def a(self): return 2\n    def b(self): return <<1||2>>\nc = C()"
    + EMBED
    + "return x * c.a()",
    "unread part of a partial": "embed = cached(functools.partial(lambda args, x: x * args.size, "
    "argparse.Namespace(size=2, out=<<1||2>>)))",
    "log": "HOST, log = <<'a'||'b'>>, logging.getLogger()"
    + EMBED
    + "\n    log.debug('%s', HOST if x else [HOST for _ in 'a'])\n    print(HOST, file=sys.stderr)\n    return x",
    "guarded log": "VERBOSE = <<True||False>>" + EMBED + "\n    if VERBOSE and x:\n        print(x)\n    return x",
    "log in a helper": "V = <<1||0>>\ndef note(x):\n    if V:\n        print(x)"
    + EMBED
    + "\n    note(x)\n    return x",
    "counters": "n, most, seen, by = <<0||5>>, 0, [], collections.Counter()"
    + EMBED
    + "\n    global n, most\n    n += 1\n    most = max(most, x)\n    seen.append(x)\n    by[str(x)] += 1 if x else 2\n"
    "    by['all'] = by.get('all', 0) + 1\n    if n % 2:\n        print(n)\n    return x",
    "timer": "t = {'all': 0}" + EMBED + "\n    try:\n        return x\n    finally:\n        t['all'] += time.time()",
    "counter in an object": "class C:\n    n = 0\n"
    "    def __call__(self, x):\n        self.n += 1\n        return x\nc = C()" + EMBED + "return c(x)",
    "lock": "lock = threading.Semaphore(<<1||4>>)" + EMBED + "\n    with lock:\n        return x",
    "set": "KINDS = set(<<'abc'||'cba'>>)" + EMBED + "return x * len(KINDS)",
    "generated methods": "@dataclasses.dataclass(frozen=True)\nclass A:\n    n: int = 1\nclass B(typing.NamedTuple):\n"
    "    n: int\nclass E(enum.Enum):\n    X = 1" + EMBED + "return A(B(x).n).n + E.X.value",
    "file elsewhere": "FILE = Path(<<'a.txt'||'b.txt'>>)\nFILE.write_text('2')"
    + EMBED
    + "return int(FILE.read_text())",
    "file in another project": "ROOT = Path(<<'a'||'b'>>)\nROOT.mkdir(exist_ok=True)\n(ROOT / 'n').write_text('2')"
    + EMBED
    + "return (ROOT / 'n').read_text() + Path(os.path.join(ROOT, 'n')).read_text()",
    "ignored": "N, args = <<1||2>>, argparse.Namespace(device=<<1||2>>)\n"
    "embed = cached(lambda x: x + 0 * N * len(vars(args)), ignore=['N', 'args.device'])",
    "ignored by an inner function": "N = <<1||2>>\ninner = cached(lambda x: x + 0 * N, ignore='N', name='inner')"
    + EMBED
    + "return inner(x)",
    "shadowed global": "n = <<1||2>>" + EMBED + "return [n for n in range(x)]",
    "hook": TORCH + "net.register_forward_hook(lambda *call: call[2] * 2)" + RUN_NET,
    "training mode": TORCH + "net.train()" + RUN_NET,
    "training mode in an instance": TORCH + "class C:\n    def __init__(self): self.net = net.train()\n"
    "    def __call__(self, x): return self.net(torch.ones(1)).sum().item()\nembed = cached(C())",
    "odd values": "import weakref, itertools, torch\nODD = [iter([]), (x for x in ''), weakref.ref(Path), "
    "np.zeros(1, 'M8[s]'), "
    "torch.eye(2).to_sparse(), memoryview(b'a'), object(), np.zeros(1, 'i4,f4'), '\\0\\udc80', 10**5000, sys.stdout]\n"
    "ODD.append(ODD)" + EMBED + "return x * len(ODD)",
}

# Each program comes with the name that its warning must have.
SPLIT = {
    "helper": ("the code of f", "def f(x): return x * <<2||3>>" + EMBED + "return f(x)"),
    "global": ("N", "N = <<2||3>>" + EMBED + "return x * N"),
    "global that a comprehension shadows": ("n", "n = <<2||3>>" + EMBED + "return [n for n in range(x)], n"),
    "global in a with block": ("N", "N = <<2||3>>" + EMBED + "\n    with threading.Lock():\n        return N"),
    "call that guards a log": (
        "the code of f",
        "def f(y): y.append(<<2||3>>)" + EMBED + "\n    y = []\n    if f(y):\n        print()\n    return y",
    ),
    "option": ("args.size", "args = argparse.Namespace(size=<<2||3>>)" + EMBED + "return x * args.size"),
    "missing item": ("D", "D = {'a': 1<<, 'b': 2||>>}" + EMBED + "return len(D)"),
    "order of items": ("D", "D = dict.fromkeys(<<'ab'||'ba'>>)" + EMBED + "return list(D)"),
    "large table": ("D", "D = dict.fromkeys(range(999), 1) | {998: <<2||3>>}" + EMBED + "return D[998]"),
    "default factory": ("D", "D = collections.defaultdict(<<int||list>>)" + EMBED + "return D.default_factory()"),
    "end of an array": ("W", "W = np.ones(9999)\nW[-1] = <<2||3>>" + EMBED + "return W.sum()"),
    "mask": ("W", "W = np.ma.array([1, 2], mask=[0, <<0||1>>])" + EMBED + "return int(W.sum())"),
    "printed to a buffer": (
        "N",
        "N = <<2||3>>" + EMBED + "\n    f = io.StringIO()\n    print(N, file=f)\n    return f.getvalue()",
    ),
    "opaque default": ("f", "@cached\ndef embed(x, f=<<np.sqrt||np.tanh>>): return f(x)"),
    "default behind key=": ("n", "N = <<2||3>>\nembed = cached(lambda x, n=N: x * n, key=lambda x: x)"),
    "bound built-in": ("get", "get = {1: <<2||3>>}.get" + EMBED + "return get(1)"),
    "vectorized": ("lambda", "f = np.vectorize(lambda x: x * <<2||3>>)" + EMBED + "return f(x).item()"),
    "dispatched": (
        "the code of _",
        "f = functools.singledispatch(lambda x: 0)\n@f.register(int)\ndef _(x): return <<2||3>>"
        + EMBED
        + "return f(x)",
    ),
    "function attribute": ("f.n", "def f(): return f.n\nf.n = <<2||3>>" + EMBED + "return f()"),
    "method of a dict": (
        "D.size",
        "class D(dict):\n    def size(self): return <<2||3>>\nd = D()" + EMBED + "return d.size()",
    ),
    "field factory": (
        "lambda",
        "@dataclasses.dataclass\nclass C:\n    n: int = dataclasses.field(default_factory=lambda: <<2||3>>)"
        + EMBED
        + "return C().n",
    ),
    "parent's method": (
        "A.f",
        "class A:\n    def f(self, x): return <<2||3>>\nclass B(A):\n"
        "    def f(self, x): return super().f(x)\nembed = cached(B().f)",
    ),
    "method of an argument": (
        "C.f",
        "@dataclasses.dataclass\nclass C:\n    def f(self): return <<2||3>>\n"
        "run = cached(lambda x, c: c.f())\nembed = lambda x: run(x, C())",
    ),
    "method of an ignored instance": (
        "C.f",
        "class C:\n    def f(self): return <<2||3>>\n"
        "    def g(self, x): return self.f()\nembed = cached(C().g, ignore='self')",
    ),
    "inner function's instance": (
        "inner",
        "class C:\n    def f(self, x): return self.n\nc = C()\nc.n = <<2||3>>\n"
        "inner = cached(c.f, name='inner')" + EMBED + "return inner(x)",
    ),
    "computed name": ("N", "N = <<2||3>>\nembed = cached(lambda x: globals()['n'.upper()], ignore='cached')"),
    "environment": (
        "OWN_N",
        "os.environ['OWN_N'] = <<'2'||'3'>>\ndef get(name): return os.getenv(name)" + EMBED + "return get('OWN_N')",
    ),
    "command line": ("sys.argv", "sys.argv = ['a', <<'2'||'3'>>]" + EMBED + "return sys.argv[1]"),
    "private value behind a property": (
        "F.numerator",
        "import fractions\nF = fractions.Fraction(<<2||3>>)" + EMBED + "return F.numerator",
    ),
    "private value behind a method": (
        "F",
        "import fractions\nF = fractions.Fraction(<<2||3>>)" + EMBED + "return float(F)",
    ),
    "parsed settings": (
        "P",
        "import configparser\nP = configparser.ConfigParser()\nP.read_string('[a]\\nn=<<2||3>>')"
        + EMBED
        + "return P.getint('a', 'n')",
    ),
    "context variable": (
        "V",
        "import contextvars\nV = contextvars.ContextVar('v', default=<<2||3>>)" + EMBED + "return V.get()",
    ),
    "pool": ("pool", SCALE + "pool = queue.Queue()\npool.put(Scale(<<2||3>>))" + BORROW),
    "pool that a helper gets": (
        "pool",
        SCALE + "pool = queue.LifoQueue()\npool.put(Scale(<<2||3>>))\n"
        "def peek(q):\n    q.put(model := q.get())\n    return model" + EMBED + "return peek(pool)(x)",
    ),
    "pool of asyncio": (
        "pool",
        SCALE
        + "import asyncio\npool = asyncio.Queue()\npool.put_nowait(Scale(<<2||3>>))"
        + BORROW.replace("get(", "get_nowait(").replace("put(", "put_nowait("),
    ),
    "future": (
        "loading",
        SCALE
        + "import concurrent.futures\nloading = concurrent.futures.Future()\nloading.set_result(Scale(<<2||3>>))"
        + EMBED
        + "return loading.result()(x)",
    ),
    "event": ("night", "night = threading.Event()\n<<||night.set()>>" + EMBED + "return x + night.is_set()"),
    "shared value": (
        "n",
        "import multiprocessing\nn = multiprocessing.Value('d', <<2||3>>)" + EMBED + "return x * n.value",
    ),
    "file": ("F", "F = Path('n.txt')\nF.write_text(<<'2'||'33'>>)" + EMBED + "return F.read_text()"),
    "file in a directory": (
        "ROOT",
        "ROOT = Path()\nPath('n').write_text(<<'2'||'33'>>)" + EMBED + "return (ROOT / 'n').read_text()",
    ),
    "last weight": ("net", TORCH + "net[0].weight.data[-1] = <<2||3>>" + RUN_NET),
    "hook": ("lambda", TORCH + "net.register_forward_hook(lambda *call: call[2] * <<2||3>>)" + RUN_NET),
    "private setting of a layer": (
        "net",
        "import torch\nclass N(torch.nn.Module):\n    def forward(self, x): return x * self._n\n"
        "net = N()\nnet._n = <<2||3>>" + RUN_NET,
    ),
    "TorchScript": (
        "net",
        "import torch, warnings\nwith warnings.catch_warnings():\n    warnings.simplefilter('ignore')\n"
        "    net = torch.jit.trace(torch.nn.Threshold(9, <<2||3>>), torch.ones(1))" + RUN_NET,
    ),
}


@pytest.fixture(autouse=True)
def _isolate(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "argv", [])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setenv("OWN_N", "")
    monkeypatch.setattr("edgecache.client.read_through.read_through.FETCH_TIMEOUT_MIN_S", 30)


@pytest.mark.parametrize("source", SHARED.values(), ids=SHARED)
def test_second_device_hits(source, caplog):
    client = FakeClient()
    expected = list(map(load(source, 0, client), [1, 2]))
    embed = load(source, 1, client)
    assert list(map(embed, [1, 2])) == expected
    assert (embed.cache_info().hits, caplog.messages) == (2, [])


@pytest.mark.parametrize(("name", "source"), SPLIT.values(), ids=SPLIT)
def test_second_device_misses_and_is_told_why(name, source, caplog):
    client = FakeClient()
    first = load(source, 0, client)(2)
    expected = load(source, 1)(2)
    assert load(source, 1, client)(2) == expected != first
    assert name in caplog.messages[0].partition("because of ")[2].partition(". `get`")[0]
    stored = len(load(source, 1, client) and client.stored)
    assert (load(source, 1, client)(2), "Bypassing" in caplog.text, len(client.stored)) == (expected, False, stored)


@pytest.mark.parametrize(("body", "hits"), [("np.sqrt(x)", 1), ("np.sqrt(x) * N", 0), ("x * <<1||2>>", 0)])
def test_entry_without_an_origin_hits_only_for_the_same_self_contained_code(body, hits, caplog):
    client, source = FakeClient(), f"N = 2\nembed = cached(lambda x: {body}, check_code=<<False||True>>)"
    load(source, 0, client)(4)
    embed = load(source, 1, client)
    embed(4)
    assert (embed.cache_info().hits, caplog.messages) == (hits, [])


def test_write_through_data_is_seen_by_the_next_call():
    embed = load(TORCH + RUN_NET, 0, FakeClient())
    assert embed(1) == embed(1) == 300
    sys.modules["own_program"].net[0].weight.data[-1] = 2
    assert (embed(1), embed.cache_info().hits) == (301, 1)


@pytest.mark.parametrize(("helper", "hits"), [("N = 2<<||  # A comment.>>", 1), ("N = <<2||33>>", 0)])
def test_module_that_is_imported_by_the_call_counts_without_being_loaded(helper, hits):
    client = FakeClient()
    write("own_package/model.py", "from .sizes import N\ndef run(x): return x * N")
    for device in 0, 1:
        write("own_package/sizes.py", choose(helper, device))
        os.utime("own_package/sizes.py", (device, device))
        importlib.invalidate_caches()
        embed = load(EMBED + "\n    from own_package.model import run\n    return run(x)", device, client)
        embed(1)
    assert (embed.cache_info().hits, "own_package" in sys.modules) == (hits, not hits)


def test_counter_in_an_installed_object_does_not_count(monkeypatch, tmp_path):
    library = "class A:\n    def __call__(self, x):\n        self.calls += 1\n        return x\n"
    library += "class Pipeline(A):\n    calls = 0\n    def __call__(self, x): return super().__call__(x) * self.size"
    write("site-packages/own_library.py", library)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    client = FakeClient()
    for size, hits in (2, 0), (2, 2), (3, 0):
        source = f"import own_library\np = own_library.Pipeline()\np.size = {size}" + EMBED + "return p(x)"
        embed = load(source, 0, client)
        assert (embed(1), embed(2), embed.cache_info().hits) == (size, 2 * size, hits)


def test_variable_that_cannot_be_read_bypasses_and_is_named(monkeypatch):
    monkeypatch.setattr(traversal, "OBJECTS_MAX", 10)
    embed = load("ROWS = [[n] for n in range(20)]" + EMBED + "return ROWS[x]", 0, FakeClient())
    assert embed(1) == [1]
    assert "pass ignore='ROWS'" in bypasses(embed)


def test_variable_with_too_many_objects_is_read_only_once(monkeypatch):
    monkeypatch.setattr(traversal, "OBJECTS_MAX", 10)
    source = """
        class Table(list):
            reads = 0
            def __iter__(self):
                Table.reads += 1
                return super().__iter__()
        ROWS = Table([n] for n in range(20))
        embed = cached(lambda x: ROWS[x])"""
    embed = load(source, 0, FakeClient())
    assert embed(1) == [1]
    reads = sys.modules["own_program"].Table.reads
    assert list(map(embed, [2, 3])) == [[2], [3]]
    assert sys.modules["own_program"].Table.reads == reads
    assert list(embed.cache_info().bypasses.values()) == [3]


def test_pool_whose_models_are_all_borrowed_counts_by_those_models():
    client = FakeClient()
    source = SCALE + "pool = queue.Queue()\npool.put(Scale(<<2||3>>))" + BORROW
    for device, hits in (0, 1), (1, 1), (0, 2):
        embed = load(source, device, client)
        embed(1)
        sys.modules["own_program"].pool.get()
        assert (embed(1), embed.cache_info().hits) == (2 + device, hits)


def test_pool_with_hidden_items_bypasses_and_is_named():
    embed = load(SCALE + "pool = queue.SimpleQueue()\npool.put(Scale(2))" + BORROW, 0, FakeClient())
    assert (embed(1), embed(1), embed.cache_info().hits) == (2, 2, 0)
    assert "cannot read pool" in bypasses(embed)


def test_call_that_waits_for_its_model_to_load_is_not_stored():
    source = (
        SCALE + "import concurrent.futures\nloading = concurrent.futures.Future()\n"
        "def wait(): loading.set_result(Scale(<<2||3>>))\n"
        "embed = cached(lambda x: wait() or loading.result()(x), ignore='wait')"
    )
    client = FakeClient()
    assert [load(source, device, client)(1) for device in (0, 1)] == [2, 3]
