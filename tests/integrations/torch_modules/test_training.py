"""A frozen tower is cached while the rest of its model trains, with the same gradients and without wasted entries."""

import copy
import sys

import edgecache
import pytest
import torch
import transformers as t
from edgecache.integrations import statistics
from edgecache.integrations.torch_modules import training
from torch import nn
from torch.utils.checkpoint import checkpoint

from tests.integrations.fake_client import FakeClient, settled
from tests.integrations.tiny_vlms import SIDE, VISION_CONFIG, SyntheticImage, model_inputs, tiny
from tests.integrations.torch_modules.layer_calls import layer_calls

pytestmark = pytest.mark.filterwarnings("ignore:.*gradient_checkpointing_enable")

PIXELS = SyntheticImage(1).pixels(12, 3, SIDE, SIDE)
TWO_EPOCHS = [0, 1], [2, 3], [3, 0], [1, 2]


@pytest.fixture(autouse=True)
def deterministic(monkeypatch):
    monkeypatch.setattr(statistics, "WINDOW", 1000)  # Tiny models may be faster than a lookup.
    torch.set_num_threads(1)
    torch.manual_seed(0)


def probe(**options):
    model = t.ViTForImageClassification(t.ViTConfig(**VISION_CONFIG, **options))
    model.vit.requires_grad_(False)
    return model


def train(model, run, batches):
    """Return the loss and the gradients of each step. Like Trainer, call `train()` at every step."""
    torch.manual_seed(1)
    weights, steps = [weight for weight in model.parameters() if weight.requires_grad], []
    for batch in batches:
        loss = run(model.train(), batch).square().mean()
        loss.backward()
        steps.append([loss.detach(), *(weight.grad for weight in weights)])
        for weight in weights:
            weight.data -= 0.01 * weight.grad
        model.zero_grad()
    return steps


def train_with_cache(model, run, batches=TWO_EPOCHS, client=None, **options):
    """Check that the cache changes no loss or gradient, and return its hits, misses and bypasses."""
    expected = train(copy.deepcopy(model), run, batches)
    edgecache.cached(model, client=client or FakeClient(), **options)
    torch.testing.assert_close(train(model, run, batches), expected)
    info = edgecache.cache_info(model)
    return info.hits, info.misses, info.bypasses


def classify(model, batch):
    return model(PIXELS[batch], num_items_in_batch=torch.tensor(sum(batch))).logits


def test_second_epoch_and_second_validation_hit(caplog):
    model = probe()
    assert train_with_cache(model, classify) == (4, 4, {})
    for expected in ([1], []):  # The mode is part of the key, and the head is not.
        with torch.no_grad(), layer_calls(model.vit.embeddings) as calls:
            model.eval()(PIXELS[:1])
        assert calls == expected
        train(model, classify, TWO_EPOCHS[:1])
    assert not caplog.messages


def test_model_that_is_only_evaluated_is_cached_as_a_whole():
    client = FakeClient()
    with torch.no_grad():
        edgecache.cached(probe().eval(), client=client)(PIXELS[:1])
    settled()
    assert [encoder for _, encoder, _ in client.stored] == ["torch:ViTForImageClassification"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "trained", "is_reentrant"),
    [("llava", "projector", True), ("smolvlm", "text_model", False), ("qwen2_vl", "language_model", True)],
)
def test_vision_language_model_trains_with_checkpointing(kind, trained, is_reentrant):
    model = tiny(kind, dtype=torch.float32)
    inputs = model_inputs(model, [SyntheticImage(1, crops=1)])
    for name, weight in model.named_parameters():
        weight.requires_grad_(trained in name)
    model.gradient_checkpointing_enable({"use_reentrant": is_reentrant})
    assert train_with_cache(model, lambda each, _: each(**inputs).logits, range(2)) == (1, 1, {})


@pytest.mark.slow
@pytest.mark.parametrize("case", ["reentrant head", "whole model", "dropout", "node fails"])
def test_checkpoints_around_a_tower_get_their_gradients(case):
    model, client = probe(hidden_dropout_prob=0.5 * (case == "dropout")), FakeClient()
    model.gradient_checkpointing_enable({"use_reentrant": False})
    if case != "whole model":
        model.enable_input_require_grads()  # transformers does this for every model that takes text.

    def run(each, batch):
        if case == "reentrant head":
            return checkpoint(each.classifier, each.vit(PIXELS[batch])[0].mul_(2), use_reentrant=True)
        logits = checkpoint(classify, each, batch, use_reentrant=False)
        if case == "node fails" and each is model:
            client.fails_after = 0
        return logits

    hits, _, bypasses = train_with_cache(model, run, client=client)
    assert bypasses if case in ("dropout", "node fails") else hits >= 4


@pytest.mark.parametrize(
    ("is_training", "field"), [(False, "attentions"), (True, "attentions"), (False, "hidden_states")]
)
def test_logit_has_a_gradient_with_respect_to_an_intermediate_output(is_training, field):
    plain = probe(attn_implementation="eager").requires_grad_(False).train(is_training)
    model = edgecache.cached(copy.deepcopy(plain), client=FakeClient())

    def relevance(each):
        outputs = each(PIXELS[:1], **{f"output_{field}": True})
        return torch.autograd.grad(outputs.logits[0, 0], outputs[field][-1])

    for each in plain, model:
        each.enable_input_require_grads()
    for _ in range(2):
        torch.testing.assert_close(relevance(model), relevance(plain))


def test_tower_in_evaluation_mode_whose_inputs_require_gradients_is_cached_once_an_optimizer_has_stepped():
    model = probe().eval()
    model.enable_input_require_grads()
    edgecache.cached(model, client=FakeClient())
    optimizer = torch.optim.SGD(model.classifier.parameters(), 0.1)
    for _ in range(3):
        model(PIXELS[:1]).logits.sum().backward()
        optimizer.step()
    assert edgecache.cache_info(model).hits == 1


def test_trainable_pooler_gets_its_gradients():
    model = t.ViTModel(t.ViTConfig(**VISION_CONFIG)).requires_grad_(False)
    model.pooler.requires_grad_()
    model.enable_input_require_grads()
    assert train_with_cache(model, lambda each, batch: each(PIXELS[batch]).pooler_output)[:2] == (0, 0)


@pytest.mark.parametrize(
    ("build", "options", "reason"),
    [
        (lambda: probe().requires_grad_(), {}, "gradients"),
        (lambda: probe(hidden_dropout_prob=0.5), {}, "random numbers"),
        (probe, {"name": "probe", "version": 1}, "training mode"),
        (probe, {"runtime": "native"}, "training mode"),
    ],
)
def test_tower_that_training_may_affect_is_one_bypass_per_call(build, options, reason):
    hits, misses, bypasses = train_with_cache(build(), classify, **options)
    [(message, count)] = bypasses.items()
    assert (hits, misses, count, reason in message) == (0, 0, 4, True)


@pytest.mark.parametrize("calls_per_update", [1, 2])
def test_moving_average_teacher_is_bypassed_until_it_stops_changing(calls_per_update):
    client = FakeClient()
    teacher = edgecache.cached(nn.Conv2d(3, 2, 7).requires_grad_(False).eval(), client=client)
    for index, image in enumerate(PIXELS.split(1)):
        if index % calls_per_update == 0:
            teacher.weight.data.mul_(0.99)
        assert torch.equal(teacher(image), nn.Conv2d.forward(teacher, image))
    settled()
    assert len(client.stored) == 3 * calls_per_update
    assert edgecache.cache_info(teacher).bypasses == {training.KEEPS_CHANGING: 12 - len(client.stored)}
    for _ in range(calls_per_update + 2):
        teacher(PIXELS[:1])
    assert edgecache.cache_info(teacher).hits == 1


@pytest.mark.parametrize("has_hits", [False, True])
def test_weights_that_last_or_hit_may_change_often(has_hits):
    churn = training.WeightChurn()
    for version in range(6):
        for _ in range(1 if has_hits else training.STEADY_CALLS):
            churn.record_call(version)
            assert not churn.keeps_changing
        if has_hits:
            churn.record_hit()


def test_storing_in_training_mode_stops_without_hits_and_resumes_at_the_next(monkeypatch, caplog):
    monkeypatch.setattr(training, "UNREAD_BYTES_MAX", 1)
    client = FakeClient()
    model = edgecache.cached(probe(), client=client)

    def count_entries(*indices, is_training=True):
        model.train(is_training)
        for index in indices:
            classify(model, [index])
        settled()
        return len(client.stored)

    assert count_entries(0, 1, 2) == 1
    assert count_entries(8, 9, 8, is_training=False) == 3  # Validation has no limit, and does not lift it.
    assert count_entries(3) == 3
    assert count_entries(0, 4, 5) == 4
    assert count_entries(0, 6) == 4
    assert [training.NEVER_REPEATS in message for message in caplog.messages] == [True]


class Recipe:
    """Trains a head on a cached backbone in evaluation mode. The allowance holds `ALLOWED` images."""

    ALLOWED = 6

    def __init__(self):
        self.client = FakeClient()
        self.backbone = nn.Sequential(nn.Conv2d(3, 256, 1), nn.BatchNorm2d(256)).requires_grad_(False).eval()
        edgecache.cached(self.backbone, client=self.client)
        self.optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters(), 0.1)

    def encode(self, images):
        for image in images:
            self.backbone(torch.full((1, 3, 4, 4), float(image)))
            settled()

    def train(self, steps):
        """Encode the images of each step one by one, and return the number of entries."""
        for images in steps:
            self.encode(images)
            self.optimizer.step()
        return len(self.client.stored)


@pytest.fixture
def recipe(monkeypatch):
    monkeypatch.setattr(training, "UNREAD_BYTES_MAX", Recipe.ALLOWED * 256 * 4 * 4 * 4)
    return Recipe()


@pytest.mark.parametrize(
    "list_images",
    [lambda step: [step], lambda step: [step, -1], lambda step: [step, step]],
    ids=["alone", "with a constant image", "twice"],
)
def test_augmented_images_stop_being_stored_once_an_optimizer_steps(recipe, list_images):
    entries = recipe.train(map(list_images, range(15)))
    assert Recipe.ALLOWED < entries <= Recipe.ALLOWED + 3  # The first step precedes the optimizer's.
    assert recipe.train(map(list_images, range(15, 30))) == entries
    assert list(edgecache.cache_info(recipe.backbone).bypasses) == [training.NEVER_REPEATS]


@pytest.mark.parametrize("encodes", [1, 2])
def test_data_set_above_the_allowance_fills_in_over_the_epochs(recipe, encodes):
    epoch = [[image] * encodes for image in range(19)]
    assert [recipe.train(epoch) for _ in range(3)] == [7, 13, 19]


def test_validation_after_each_epoch_does_not_keep_renewing_the_allowance(recipe):
    validation, entries = [-1, -2], []
    recipe.encode(validation)
    for epoch in range(4):
        entries.append(recipe.train([image] for image in range(10 * epoch, 10 * epoch + 10)))
        recipe.encode(validation)
    assert entries == [9, 15, 15, 15]


def test_inference_after_training_has_no_limit(recipe):
    entries = recipe.train([image] for image in range(10))
    recipe.encode(range(100, 130))
    assert len(recipe.client.stored) == entries + 30 - training.RECENT_CALLS_MIN


def test_training_mode_suffices_if_torch_has_no_step_hooks(monkeypatch, request):
    monkeypatch.delattr(sys.modules["torch.optim.optimizer"], "register_optimizer_step_post_hook")
    training.watch_optimizers.cache_clear()
    request.addfinalizer(training.watch_optimizers.cache_clear)
    assert train_with_cache(probe(), classify) == (4, 4, {})


def test_random_backbone_in_evaluation_mode_is_not_looked_up_in_training(recipe):
    recipe.backbone.append(nn.FractionalMaxPool2d(2, output_size=2).eval())
    recipe.train([image] for image in range(5))
    gets = recipe.client.gets
    assert recipe.train([image] for image in range(5, 10)) == 0
    assert recipe.client.gets == gets


def count_recent_calls(intervals):
    """Return how many calls count as training in each interval between steps."""
    steps, counts = training.StepCounter(), []
    detector = training.TrainingDetector(steps)
    for calls in intervals:
        counts.append(0)
        for _ in range(calls):
            detector.record_call()
            counts[-1] += detector.has_recent_step
        steps.record_step()
    return counts


def test_step_stays_recent_throughout_gradient_accumulation():
    assert count_recent_calls([500, 500, 500, 3, 700, 5000]) == [0, 8, 500, 3, 700, 1000]


def test_step_is_not_recent_for_longer_after_a_validation_pass():
    assert count_recent_calls([1, 1, 500, 1, 500]) == [0, 1, 8, 1, 8]
    assert count_recent_calls([500, 500, *[1] * training.STEP_INTERVALS_MAX, 500])[-1] == 8


class Descent(torch.optim.Optimizer):
    """Has the same step hooks as torch's optimizers, but compiling one of those imports Inductor, which takes 2 s."""

    def __init__(self, weights, rate):
        super().__init__(weights, {"lr": rate})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for weight in group["params"]:
                weight.sub_(group["lr"] * weight.grad)


@pytest.mark.parametrize("optimizer_class", [Descent, pytest.param(torch.optim.SGD, marks=pytest.mark.soak)])
def test_compiled_optimizer_is_noticed_and_compiled_once(optimizer_class):
    steps, graphs = training.watch_optimizers(), []
    weight = nn.Parameter(torch.ones(1))
    weight.grad = torch.ones(1)
    optimizer = optimizer_class([weight], 0.1)

    def backend(graph, _inputs):
        graphs.append(graph)
        return graph.forward

    step, first = torch.compile(lambda: optimizer.step(), backend=backend), steps.poll()
    for count in range(1, 5):
        step()
        assert (steps.poll(), len(graphs)) == (first + count, 1)


def test_entry_renews_the_allowance_once_however_many_others_hit(monkeypatch):
    monkeypatch.setattr(training, "HIT_FILTER_BITS", 64)
    budget, digests = training.StoreBudget(), [b"%d" % number for number in range(1000)]
    budget.record_hits("1", digests)
    budget.record_store("1", [b"augmented"], training.UNREAD_BYTES_MAX)
    budget.record_hits("1", digests)
    assert budget.is_spent


def test_only_the_latest_entries_are_fresh():
    budget, digests = training.StoreBudget(), [b"%d" % number for number in range(training.FRESH_ENTRIES_MAX + 1)]
    budget.record_store("1", [b"large"], training.UNREAD_BYTES_MAX)
    budget.record_store("1", digests, len(digests))
    budget.record_hits("1", digests[1:])
    assert budget.is_spent
    budget.record_hits("1", digests[:1])
    assert not budget.is_spent
