"""What programs commonly do with models of timm, OpenCLIP and torchvision. The gate compares whatever a test records.

A test may miss, but each class must have a hit.
"""

import copy
import gc
import io
import re
import types
import weakref

import higher
import onnx
import open_clip
import pytest
import timm
import torch
import torchvision
from torch import nn
from torch.ao import quantization
from torch.utils.flop_counter import FlopCounterMode
from torchvision.models.feature_extraction import create_feature_extractor

from tests.suites.plugin import record

SIDE = 64


def load(model):
    model.load_state_dict(model.state_dict())
    return model.eval()


def create_pretrained(name, **options):
    """Send random weights through timm's own loading code."""
    source = {"state_dict": timm.create_model(name).state_dict()}
    return timm.create_model(name, pretrained=True, pretrained_cfg_overlay=source, **options).eval()


def resnet():
    return create_pretrained("test_resnet", num_classes=5)


def convnext():
    return create_pretrained("test_convnext", num_classes=5)


def vit(**options):
    return create_pretrained("test_vit", img_size=SIDE, num_classes=5, **options)


def clip(**options):
    vision = {"layers": 2, "width": 64, "patch_size": 16, "image_size": SIDE, **options}
    text = {"context_length": 8, "vocab_size": 64, "width": 32, "heads": 2, "layers": 1}
    return load(open_clip.CLIP(16, vision, text))


def images(*seeds):
    generators = [torch.Generator().manual_seed(seed) for seed in seeds or (1, 2)]
    return torch.stack([torch.rand(3, SIDE, SIDE, generator=generator) for generator in generators])


@torch.no_grad()
def use(function):
    """Record a miss, a hit and a partial hit."""
    for seeds in (1, 2), (1, 2), (2, 3):
        record(function(images(*seeds)))


def save_and_load(model):
    file = io.BytesIO()
    torch.save(model, file)
    assert not re.search(rb"edgecache(?!/)", file.getvalue())  # A traced module records the paths of its source.
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


CONVERSIONS = {
    "itself": lambda model: model,
    "script": torch.jit.script,
    "trace": lambda model: torch.jit.trace(model, images(), strict=False),
    "save": save_and_load,
    "deepcopy": copy.deepcopy,
    "export": lambda model: torch.export.export(model, (images(),)).module(),
    "compile": lambda model: torch.compile(model, backend="eager", fullgraph=True),
    "data_parallel": nn.DataParallel,
    "dynamic_int8": lambda model: quantization.quantize_dynamic(model, {nn.Linear}),
}
PARTS = {
    "children": lambda: nn.Sequential(*list(resnet().children())[:-1]),
    "extractor": lambda: create_feature_extractor(resnet(), ["layer2", "global_pool"]),
    "stem": lambda: convnext().stem,
    "features_only": lambda: create_pretrained("test_resnet", features_only=True, out_indices=(1, 2)),
    "wrapped": lambda: nn.Sequential(resnet(), nn.Softmax(1)),
}


@pytest.fixture(params=[resnet, vit])
def model(request):
    return request.param()


class TestTimm:
    @pytest.mark.parametrize("how", CONVERSIONS)
    def test_convert(self, model, how):
        use(model)
        use(CONVERSIONS[how](model))

    def test_trace_symbolically(self):
        model = resnet()
        use(model)
        use(torch.fx.symbolic_trace(model))

    def test_export_to_onnx(self, model):
        use(model)
        file = io.BytesIO()
        torch.onnx.export(model, (images(),), file, dynamo=False)
        record([node.op_type for node in onnx.load_from_string(file.getvalue()).graph.node])

    @pytest.mark.parametrize("how", ["itself", "script", "trace", "save"])
    @pytest.mark.parametrize("part", PARTS)
    def test_keep_a_part(self, part, how):
        kept = PARTS[part]().eval()
        gc.collect()  # Otherwise the result depends on when the collector happens to run.
        use(CONVERSIONS[how](kept))

    def test_replace_the_head(self):
        model = resnet()
        use(model)
        model.fc = nn.Identity()
        use(model)

    def test_reset_the_classifier(self):
        model = vit()
        use(model)
        model.reset_classifier(0)
        use(model)
        model.global_pool = "avg"
        use(model)

    @pytest.mark.parametrize("how", ["itself", "deepcopy", "save", "trace", "script"])
    def test_use_forward_features_as_forward(self, how):
        model = vit()
        model.forward = model.forward_features
        use(model)
        use(CONVERSIONS[how](model))

    @pytest.mark.parametrize("how", ["itself", "deepcopy", "trace", "data_parallel", "compile", "export"])
    def test_take_over_the_attributes(self, model, how):
        class Normalizing(type(model)):
            def __init__(self):
                self.__dict__.update(model.__dict__)

            def forward(self, pixels):
                return super().forward((pixels - 0.45) / 0.225)

            def forward_features(self, pixels, **options):
                return 2 * super().forward_features(pixels, **options)

        use(model)
        use(CONVERSIONS[how](Normalizing()))
        use(model)

    def test_adapt_a_clone_with_higher(self, model):
        use(model)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with higher.innerloop_ctx(model, optimizer, track_higher_grads=False) as (clone, inner):
            losses = []
            for _ in range(3):
                losses.append(record(nn.functional.cross_entropy(clone(images()), torch.tensor([0, 1]))))
                inner.step(losses[-1])
            assert losses[-1] < losses[0]
            use(clone.forward)
        use(model)

    def test_borrow_the_forward_of_another_model(self, model):
        for borrower in convnext(), nn.Identity(), copy.copy(model):
            borrower.forward = model.forward
            use(borrower)

    def test_patch_the_class(self):
        """Token merging swaps the class of a model for a subclass."""
        model = vit()
        use(model)

        class Doubled(type(model)):
            def forward(self, pixels):
                return 2 * super().forward(pixels)

        model.__class__ = Doubled
        use(model)

    @pytest.mark.parametrize("create", [convnext, resnet, vit])
    @pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last], ids=str)
    def test_forward_features(self, create, layout):
        model = create().to(memory_format=layout)
        use(lambda pixels: model.forward_features(pixels.contiguous(memory_format=layout)))
        use(lambda pixels: model.forward_head(model.forward_features(pixels), pre_logits=True))
        use(model.forward_intermediates)

    def test_view_channels_last_features_as_tokens(self):
        model = resnet().to(memory_format=torch.channels_last)
        use(lambda pixels: model.forward_features(pixels).permute(0, 2, 3, 1).view(-1, model.num_features))

    @pytest.mark.parametrize("frozen", ["nothing", "all but the head", "everything"])
    def test_fine_tune_with_an_average(self, model, frozen):
        model.requires_grad_(frozen == "nothing")
        model.get_classifier().requires_grad_(frozen != "everything")
        head = nn.Linear(5, 2)
        average = timm.utils.ModelEmaV3(model, decay=0.5)
        optimizer = torch.optim.SGD([*model.parameters(), *head.parameters()], 0.01)
        for _ in range(3):
            record(head(model.train()(images())).square().mean()).backward()
            optimizer.step()
            optimizer.zero_grad()
            average.update(model)
            use(model.eval())
        use(average.module)
        model.load_state_dict(average.module.state_dict())
        use(model)

    def test_recalibrate_batch_norm(self):
        model = resnet()
        use(model)
        torch.optim.swa_utils.update_bn([images(), images(), images(2, 3)], model)
        use(model)

    def test_keep_dropout_at_inference(self):
        use(vit(drop_rate=0.5).train())

    def test_differentiate_by_the_input(self, model):
        use(model.requires_grad_(False))
        pixels = images().requires_grad_()
        record(torch.autograd.grad(model(pixels).sum(), pixels))

    def test_hook_a_layer(self, model):
        use(model)
        next(model.children()).register_forward_hook(lambda _layer, _inputs, output: record(output))
        use(model)

    def test_keep_attention_inputs_in_an_attribute(self):
        def forward(layer, tokens, **options):
            layer.kept = tokens
            return type(layer).forward(layer, tokens, **options)

        model = vit()
        use(model)
        attention = model.blocks[-1].attn
        attention.forward = types.MethodType(forward, attention)
        use(lambda pixels: (model(pixels), attention.kept))

    def test_keep_attention_inputs_in_a_closure(self):
        def forward(tokens, **options):
            kept.append(tokens)
            return original(tokens, **options)

        model = vit()
        use(model)
        kept = []
        original = model.blocks[-1].attn.forward
        model.blocks[-1].attn.forward = forward
        use(lambda pixels: (model(pixels), kept.pop()))

    def test_call_functionally(self, model):
        use(model)
        halved = {name: weight / 2 for name, weight in model.named_parameters()}
        use(lambda pixels: torch.func.functional_call(model, halved, pixels))
        use(lambda pixels: torch.vmap(model)(pixels[:, None]))
        use(model)

    def test_autocast(self, model):
        use(model)
        with torch.autocast("cpu", torch.bfloat16), torch.inference_mode():
            use(model)

    def test_count_operations(self, model):
        use(model)
        with torch.no_grad(), FlopCounterMode(display=False) as counter:
            model(images())
        record(counter.get_total_flops())

    def test_quantize_statically(self):
        model = resnet()
        model.fc = quantization.QuantWrapper(model.fc)
        model.fc.qconfig = quantization.default_qconfig
        use(quantization.prepare(model, inplace=True))
        use(quantization.convert(model, inplace=True))
        use(torch.jit.script(model))

    def test_replace_a_deleted_model(self):
        gc.disable()
        try:
            model = resnet()
            use(model)
            weight = weakref.ref(model.fc.weight)
            del model
            vit()
            assert weight() is None
        finally:
            gc.enable()


class Evaluating(nn.Module):
    def __init__(self, layers):
        super().__init__()
        self.layers = nn.Sequential(*layers)

    def forward(self, pixels):
        return self.layers.eval()(pixels)


class TestFoundEncoder:
    @pytest.fixture
    def model(self):
        blocks = torchvision.models.regnet.BlockParams([1, 1], [32, 64], [32, 64], [1.0, 1.0], [2, 2])
        return torchvision.models.RegNet(blocks, num_classes=5).eval()

    test_convert = TestTimm.test_convert
    test_export_to_onnx = TestTimm.test_export_to_onnx
    test_borrow_the_forward_of_another_model = TestTimm.test_borrow_the_forward_of_another_model
    test_differentiate_by_the_input = TestTimm.test_differentiate_by_the_input
    test_adapt_a_clone_with_higher = TestTimm.test_adapt_a_clone_with_higher
    test_hook_a_layer = TestTimm.test_hook_a_layer
    test_call_functionally = TestTimm.test_call_functionally
    test_autocast = TestTimm.test_autocast
    test_count_operations = TestTimm.test_count_operations

    @pytest.mark.parametrize("how", ["itself", "compile", "export", "trace"])
    def test_evaluate_within_forward(self, model, how):
        use(CONVERSIONS[how](Evaluating([model.stem, model.trunk_output])))

    def test_evaluate_after_a_graph_break(self, model):
        kept = Evaluating([model.stem, model.trunk_output])
        kept.layers.train = torch.compiler.disable(kept.layers.train)
        use(torch.compile(kept, backend="eager"))

    def test_compile_two_models_of_one_class(self, model):
        other = copy.deepcopy(model).eval()
        nn.init.ones_(other.fc.weight)
        for each in model, other:
            use(CONVERSIONS["compile"](each).eval())

    def test_compile_the_method_of_a_deleted_model(self, model):
        use(CONVERSIONS["compile"](copy.deepcopy(model).eval().forward))

    def test_export_strictly(self, model):
        use(torch.export.export(model, (images(),), strict=True).module())

    def test_trace_symbolically(self, model):
        use(torch.fx.symbolic_trace(model).eval())

    def test_put_in_a_script_module(self, model):
        class Scripted(torch.jit.ScriptModule):
            def __init__(self):
                super().__init__()
                self.model = model

            @torch.jit.script_method
            def forward(self, pixels):
                return self.model(pixels)

        use(Scripted())


class TestOpenClip:
    @pytest.mark.parametrize("tower", [None, "test_resnet"])
    def test_encode(self, tower):
        model = clip(timm_model_name=tower)
        words = torch.randint(64, (3, 8))
        use(model.encode_image)
        use(lambda pixels: model.encode_image(pixels, normalize=True))
        use(lambda pixels: model.encode_image(pixels).div_(2))
        use(lambda pixels: model(pixels, words))
        use(lambda pixels: model(pixels, words[:2]))
        use(lambda pixels: model.get_logits(pixels, words))

    @pytest.mark.parametrize("how", ["deepcopy", "save", "compile"])  # OpenCLIP cannot be scripted.
    def test_convert(self, how):
        model = clip()
        use(model.encode_image)
        use(CONVERSIONS[how](model))

    @pytest.mark.parametrize("how", ["itself", "trace", "save"])
    def test_keep_the_tower(self, how):
        tower = clip().visual
        gc.collect()
        use(CONVERSIONS[how](tower))

    def test_load_other_weights_into_a_timm_tower(self):
        model = clip(timm_model_name="test_resnet")
        use(model.encode_image)
        model.visual.trunk.load_state_dict(resnet().state_dict(), strict=False)
        use(model.encode_image)
