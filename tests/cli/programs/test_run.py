"""`edgecache run` and its hook, in real processes."""

import json
import os
import signal
import subprocess
import sys
import venv

import pytest
import typing_extensions
from edgecache.cli.programs.run import format_summary
from edgecache.integrations.programs.hook.sitecustomize import SEARCHES_IN_A_ROW_MAX
from edgecache.integrations.programs.tally import Tally

from tests import forks
from tests.system.nodes import CLIENT, Nodes
from tests.system.releases import extract_release

pytestmark = pytest.mark.slow

# The forked child is terminated, as the model process of `transformers serve` is. The hit comes first, because
# after a miss, a lookup gets only the little time that so small a model justifies.
SERVER = """
import gc
gc.disable()  # Collections slow down these imports.
import os, random, signal, sys, numpy, torch, transformers
torch.set_num_threads(1)
torch.set_grad_enabled(False)
os.chdir("/")
def describe_process():
    generators = random.getstate(), torch.get_rng_state().tolist(), numpy.random.get_state()[1].tolist()
    return generators, list(map(signal.getsignal, signal.valid_signals()))
transformers.BertModel.from_pretrained(sys.argv[1] + "/text")
assert "edgecache" not in sys.modules
cls = transformers.ViTModel
gc.freeze()  # Exiting collects even if the collector is disabled.
before = describe_process()
model, _ = cls.from_pretrained(sys.argv[1] + "/vision", output_loading_info=True)
print(model(torch.ones(1, 3, 16, 16)).last_hidden_state.tolist(), flush=True)
assert describe_process() == before
if not os.fork():
    model(torch.zeros(1, 3, 16, 16))
    signal.raise_signal(signal.SIGTERM)
os.wait()
sys.exit(7)
"""
# The test process may have patched transformers or changed the settings of torch, which are part of the key.
STORE = """
import gc
gc.disable()
import os, sys, edgecache, torch, transformers
with edgecache.SyncClient(sys.argv[1], namespace=sys.argv[2]) as client, torch.no_grad():
    model = edgecache.cached(transformers.ViTModel.from_pretrained("vision"), client=client)
    print(model(torch.ones(1, 3, 16, 16)).last_hidden_state.tolist(), flush=True)
os._exit(0)  # Unloading these libraries is slow.
"""
CHAT_FORMAT = """
import types
class Handler:
    def __init__(self):
        self._mtmd_cpp, self.mtmd_ctx = types.SimpleNamespace(), None
    def load_image(self, url): ...
class Derived(Handler): ...
"""
CHAT = "from llama_cpp.llama_chat_format import Derived; Derived(); Derived(); print('answered')"
# `make test-suites` uses the real timm and OpenCLIP.
TIMM_MODELS = """
from torch import nn
class Block(nn.Linear): ...
class Net(nn.Sequential):
    def forward_features(self, pixels): ...
class Discarded(Net): ...
"""
TIMM = """
import gc
gc.disable()
import os, weakref, torch
from timm.models import Block, Discarded, Net
def load(model):
    assert not model.load_state_dict(state_dict=model.state_dict()).missing_keys
    return model.eval().requires_grad_(False)
discarded = weakref.ref(load(Discarded()))
model = load(load(Net(Net(load(Block(2, 2))))))
assert discarded() is None
load(model[0])
model(torch.ones(1, 2))
os._exit(0)
"""
PLAIN_TORCH = """
import gc
gc.disable()
import os, sys, weakref, torch
from torch import nn
torch.set_grad_enabled(False)
nn.Sequential(nn.Conv2d(1, 4, 3)).eval()
assert "edgecache" not in sys.modules
gc.callbacks.append(lambda *_: print("collected", flush=True))
source = nn.Sequential(nn.Conv2d(3, 4, 3), nn.Conv2d(4, 64, 3), nn.Flatten())
source.load_state_dict(source.state_dict())
class Extractor(nn.Module):
    def forward(self, pixels):
        return self.kept.eval()(pixels)
model = Extractor()
model.kept = source[:2]
pixels = torch.rand(2, 3, 8, 8)
assert torch.equal(model(pixels), model(pixels))
weight = weakref.ref(source[0].weight)
del model, source
assert weight() is None
os._exit(0)
"""
TRAINING = """
import gc
gc.disable()
import os, sys, torch
from torch import nn
class Trained(nn.Sequential): ...
trained, loaded = (cls(nn.Conv2d(3, 4, 3), nn.Conv2d(4, 64, 3)) for cls in (Trained, nn.Sequential))
pixels = torch.rand(1, 3, 8, 8)
trained(pixels).sum().backward()
torch.optim.AdamW(trained.parameters(), fused=True).step()
trained.zero_grad()
assert "edgecache" not in sys.modules
for _ in range(20):
    loaded.load_state_dict(loaded.state_dict())
torch.set_grad_enabled(False)
for model in trained, trained, loaded, loaded:
    model.eval()(pixels)
os._exit(0)
"""
# Like torch before 2.1, this has no `compiler`.
OLD_TORCH = """
from types import SimpleNamespace
class Module:
    searches = 0
    def eval(self): return self
    def load_state_dict(self, state): return state
    def modules(self):
        self.searches += 1
        return [self]
class Conv2d(Module):
    in_channels = 3
nn, jit = SimpleNamespace(Module=Module, Conv2d=Conv2d), SimpleNamespace(is_tracing=bool)
"""
EVALUATE = """
import torch
model = torch.Conv2d()
assert model.load_state_dict(7) == 7 and all(model.eval() is model for _ in range(1000))
print(model.searches)
"""
MODELING_UTILS = """
class PreTrainedModel:
    from_pretrained = classmethod(lambda cls: cls())
    def modules(self): return [self]
    def forward(self, x): ...
"""

# A fork has another process ID than its launcher, and would be a new interpreter if the launcher changed TMPDIR.
SERVICE = f"""
import os, sys, tempfile
tempfile.tempdir = os.environ["TMPDIR"] = sys.argv.pop(1)
print(os.getpid(), flush=True)
{CLIENT}
"""


@pytest.fixture
def run(tmp_path):
    (tmp_path / "llama_cpp").mkdir()
    (tmp_path / "llama_cpp" / "__init__.py").touch()
    (tmp_path / "llama_cpp" / "llama_chat_format.py").write_text(CHAT_FORMAT)

    def run(*arguments, **variables):
        command = [forks.EDGECACHE.python, "-c", CLIENT, "run", *map(str, arguments)]
        return subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, env=os.environ | variables)

    return run


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    nodes = Nodes(tmp_path_factory.mktemp("nodes"), is_forked=True)
    yield nodes.start("--no-encoder", "--no-mdns").url
    nodes.kill_all()


def test_program_shares_entries_with_cached_and_a_terminated_child_is_counted(run, url, tmp_path):
    import transformers

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    transformers.BertModel(transformers.BertConfig(**sizes)).save_pretrained(tmp_path / "text")
    transformers.ViTModel(transformers.ViTConfig(**sizes, image_size=16)).save_pretrained(tmp_path / "vision")
    secret = "a-secret-that-is-long-enough"
    (tmp_path / "secret").write_text(secret)
    expected = json.loads(subprocess.check_output([forks.TORCH.python, "-c", STORE, url, secret], cwd=tmp_path))
    done = run("--url", url, "--namespace", "secret", sys.executable, "-c", SERVER, tmp_path)
    assert done.returncode == 7, done.stderr
    assert json.loads(done.stdout) == expected
    assert done.stderr.splitlines()[-1].startswith("edgecache: 1 hit, 1 miss, ")


def test_program_keeps_its_arguments_import_path_and_sitecustomize(run, tmp_path):
    (tmp_path / "sitecustomize.py").write_text("owner = 'the program'")
    program = "import sys; print(sys.modules['sitecustomize'].owner, 'edgecache' in sys.modules, sys.argv, sys.path)"
    command = [sys.executable, "-c", program, "--url", "x", "x", "--", "-h", "--json", ""]
    done = run("--", *command, PYTHONPATH=str(tmp_path))
    assert done.stdout == subprocess.check_output(command, text=True, env=os.environ | {"PYTHONPATH": str(tmp_path)})
    assert done.stderr.startswith("edgecache: nothing was cached: no vision model was loaded")


def test_only_whole_models_of_timm_are_cached_and_an_uncalled_one_is_named(run, url, tmp_path):
    (tmp_path / "timm").mkdir()
    (tmp_path / "timm" / "__init__.py").touch()
    (tmp_path / "timm" / "models.py").write_text(TIMM_MODELS)
    done = run("--json", "--url", url, sys.executable, "-c", TIMM)
    assert done.returncode == 0, done.stderr
    summary = json.loads(done.stderr.splitlines()[-1])
    assert (summary["models"], summary["misses"]) == (2, 1)
    [note] = summary["notes"]
    assert "class Discarded (it was used only through a part" in note


def test_kept_layers_are_found_within_forward_and_freed_without_a_collection(run, url):
    done = run("--url", url, sys.executable, "-c", PLAIN_TORCH)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    assert done.stderr.startswith("edgecache: 2 hits, 2 misses")


def test_fused_step_before_the_first_validation_is_training_but_loading_checkpoints_is_not(run, url):
    done = run("--url", url, sys.executable, "-c", TRAINING)
    assert "edgecache: 1 hit, 1 miss" in done.stderr
    assert done.stderr.endswith("; stopped caching Trained, which the program trains\n")


def test_old_torch_without_edgecache_runs_and_repeated_calls_of_eval_rarely_search(run, tmp_path):
    (tmp_path / "torch.py").write_text(OLD_TORCH)
    venv.create(tmp_path / "bare", symlinks=True)
    done = run(tmp_path / "bare" / "bin" / "python", "-c", EVALUATE)
    assert done.returncode == 0, done.stderr
    assert SEARCHES_IN_A_ROW_MAX < int(done.stdout) < 2 * SEARCHES_IN_A_ROW_MAX
    assert "nothing was cached: edgecache is not installed" in done.stderr


def test_summary_does_not_deny_that_a_model_without_pixel_values_was_loaded(run, tmp_path):
    (tmp_path / "transformers").mkdir()
    (tmp_path / "transformers" / "__init__.py").touch()
    (tmp_path / "transformers" / "modeling_utils.py").write_text(MODELING_UTILS)
    done = run(sys.executable, "-c", "from transformers.modeling_utils import *; PreTrainedModel.from_pretrained()")
    assert "no model that was loaded with from_pretrained takes pixel_values" in done.stderr


def test_chat_handlers_reach_the_cache(run, url):
    done = run("--json", "--runtime", "native", "--url", url, sys.executable, "-c", CHAT)
    summary = json.loads(done.stderr.splitlines()[-1])
    assert (done.stdout, summary["models"]) == ("answered\n", 2)
    assert "Derived encodes every image" in str(summary["bypasses"])
    assert summary["notes"] == ["--runtime native does not apply to llama.cpp"]


@pytest.mark.parametrize(
    ("prefix", "flags"),
    [
        (["env", "PYTHONPATH=elsewhere"], []),
        ([], ["-E"]),
        pytest.param([], [], marks=pytest.mark.soak),  # As in test_chat_handlers_reach_the_cache.
        pytest.param(["env", "PYTHONPATH=elsewhere"], ["-E"], marks=pytest.mark.soak),
    ],
)
def test_hook_is_installed_once_whatever_happens_to_pythonpath(run, url, prefix, flags):
    done = run("--json", "--url", url, *prefix, sys.executable, *flags, "-c", CHAT)
    assert json.loads(done.stderr.splitlines()[-1])["models"] == 2


def test_path_file_imports_nothing_outside_run():
    program = "import sys; print([name for name in sys.modules if 'edgecache_hook' in name], len(sys.meta_path))"
    variables = os.environ | {"_EDGECACHE_RUN_DIRECTORY": os.devnull}  # As the command of 0.4.0 sets it.
    outputs = {subprocess.check_output([sys.executable, "-c", program], env=each) for each in (None, variables)}
    assert len(outputs) == 1


@pytest.mark.parametrize(
    ("options", "variables", "is_replaced"),
    [
        ([], {}, False),
        (["--exec"], {}, True),
        ([], {"NOTIFY_SOCKET": "@manager"}, True),
        ([], {"LISTEN_PID": "1"}, True),
        (["--json"], {"LISTEN_PID": "1"}, False),
    ],
)
def test_service_keeps_the_process_id_and_default_signals_and_leaves_no_files(
    options, variables, is_replaced, tmp_path
):
    program = "sh", "-c", "echo $$; kill -PIPE $$"
    command = [forks.EDGECACHE.python, "-c", SERVICE, tmp_path, "run", *options, *program]
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ | variables)
    command_pid, program_pid = map(int, done.stdout.split())
    assert (program_pid == command_pid, done.returncode) == (is_replaced, -signal.SIGPIPE)
    [line] = done.stderr.splitlines()
    assert ("see `edgecache status`" in line, list(tmp_path.iterdir())) == (is_replaced, [])


def test_program_that_replaces_the_command_still_reaches_the_cache(run, url):
    done = run("--exec", "--url", url, sys.executable, "-c", CHAT)
    assert (done.returncode, done.stdout) == (0, "answered\n")
    assert "Derived encodes every image" in done.stderr


def test_environment_without_edgecache_says_so_once_and_runs(run, tmp_path):
    venv.create(tmp_path / "bare", symlinks=True)
    python = tmp_path / "bare" / "bin" / "python"
    done = run("sh", "-c", '"$0" -c "$1" && "$0" -c "$1"', python, CHAT)
    assert (done.returncode, done.stdout) == (0, "answered\n" * 2)
    reason = f"edgecache is not installed for '{python}'"
    assert done.stderr == f"edgecache: running uncached: {reason}\nedgecache: nothing was cached: {reason}\n"


def test_environment_with_0_12_0_but_no_path_file_gives_the_upgrade_step(run, tmp_path):
    venv.create(tmp_path / "old", symlinks=True)
    python = tmp_path / "old" / "bin" / "python"
    (packages,) = tmp_path.glob("old/lib/*/site-packages")
    (packages / "typing_extensions.py").symlink_to(typing_extensions.__file__)  # Its dependency on Python 3.10.
    (packages / "release.pth").write_text(extract_release("53cd0bf", tmp_path)["PYTHONPATH"])
    done = run(python, "-c", CHAT)
    assert (done.returncode, done.stdout) == (0, "answered\n")
    assert f"too old for '{python}'; use that Python's pip to install the same release" in done.stderr


def test_failure_to_cache_does_not_fail_the_program(run, url):
    done = run("--url", url, "env", "EDGECACHE_NAMESPACE=gone", sys.executable, "-c", CHAT)
    assert (done.returncode, done.stdout) == (0, "answered\n")
    assert "EDGECACHE_NAMESPACE 'gone'" in done.stderr.splitlines()[-1]


@pytest.mark.parametrize(
    ("arguments", "status", "message"),
    [
        ([], 2, "required: PROGRAM"),
        (["no-such-program"], 127, "cannot run 'no-such-program'"),
        (["llama_cpp/__init__.py"], 126, "edgecache run python llama_cpp/__init__.py"),
        (["--namespace", "gone", "echo"], 2, "gone"),
        (["--namespace", "llama_cpp", "echo"], 2, "expected a regular file"),
        (["--cluster-key", "gone", "echo"], 2, "gone"),
        (["--url", "ftp://", "echo"], 2, "ftp://"),
        (["--timeout", "1", "echo"], 2, "--timeout does not apply"),
        ([""], 127, "expected the name of a program"),
        (["--exec", "no-such-program"], 127, "cannot run 'no-such-program'"),
        (["--exec", "llama_cpp/__init__.py"], 126, "edgecache run python llama_cpp/__init__.py"),
        (["--exec", "--json", "echo"], 2, "--json does not apply"),
        (["false"], 1, "started no Python"),
    ],
)
def test_mistakes_are_explained_in_one_line(run, arguments, status, message):
    done = run(*arguments)
    assert (done.returncode, done.stdout) == (status, "")
    [line] = done.stderr.splitlines()
    assert message in line


def test_summary_admits_losses_and_bypasses():
    total = Tally(misses=1200, native_misses=2, saved_s=-1.5, bypasses={"a hook": 1, "gradients": 2}, notes=["a note"])
    assert format_summary(total, "native") == (
        "0 hits, 1,200 misses (2 on the native runtime), 1.5 s lost to lookups; "
        "3 calls bypassed the cache (most often gradients); a note"
    )
