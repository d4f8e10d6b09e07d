"""INT8 quantization of exported models, limited to the weight matmuls that dominate a transformer's run time.

A few channels and tokens of a vision transformer are far larger than the rest, and use up the range of 8 bits. Three
steps that leave the float result unchanged remove those outliers:

1. Smoothing scales each input channel and applies the inverse to the weights (Xiao et al., "SmoothQuant", 2023).
2. A Hadamard rotation spreads the remaining outliers over a group of channels (Ashkboos et al., "QuaRot", 2024).
3. Dynamic quantization gives every token its own scale.

Products of two activations (query · key, attention · value) and the operations between them stay in float. Quantizing
them too either made no difference or was slower (ViT-S/16, one thread: 51 ms instead of 46 in ONNX Runtime, and 41
instead of 30 in OpenVINO).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import reduce
from typing import TYPE_CHECKING

import numpy as np

from ..runtimes import Array, Runtime, open_graph, require_extra
from .calibration import iter_activations
from .fidelity import TokenFidelity

if TYPE_CHECKING:
    from onnx import NodeProto

    from .onnx_editor import GraphEditor

WEIGHT_MAX = 64
"""Without VNNI, x86 adds pairs of products in saturating 16-bit arithmetic. 2 × 255 × 64 fits, so all CPUs agree."""
GROUP_CHANNELS = 32
_ROTATION = (reduce(np.kron, [np.array([[1, 1], [1, -1]])] * 5) / GROUP_CHANNELS**0.5).astype(np.float32)
_ACTIVATION_MAX, _ZERO_POINT = 127, np.uint8(128)
_SEARCH_IMAGES = 8
_EPSILON = 1e-12  # Keeps the scale of an all-zero token or channel positive.


def quantize_int8(
    model: bytes, inputs: Sequence[tuple[Array, ...]], *, is_static: bool = False, keep_float: Collection[int] = ()
) -> bytes:
    """Quantize an ONNX model that has fixed shapes, calibrating it on `inputs`. The result has only standard operators.

    By default, each token is scaled during inference, and a few synthetic images are enough for calibration. With
    `is_static`, each layer has one fixed scale and clips activations beyond those of `inputs`, which must be
    representative. Static quantization suits OpenVINO, and also covers convolutions other than the first.
    `keep_float` lists the layers to leave unquantized (see `find_sensitive_layers`).
    """
    editor, layers = _calibrate(model, inputs, is_static)
    for index, layer in enumerate(layers):
        if index not in keep_float:
            layer.quantize()
    return editor.serialize()


def find_sensitive_layers(model: bytes, inputs: Sequence[tuple[Array, ...]], *, is_static: bool = False) -> list[int]:
    """Return the matmuls to keep in float32 so that the model's first output is accurate on the first `inputs`.

    Layers are ranked by the error that each causes alone, which takes one inference per layer. At most half of them
    are returned, even if that is not enough.
    """
    editor, layers = _calibrate(model, inputs, is_static)
    linears = [layer for layer in layers if isinstance(layer, _Linear)]
    count = len(linears)
    switches = editor.add_input((count,))
    for index, layer in enumerate(linears):
        layer.quantize(when=editor.add_node("Greater", editor.add_node("Gather", switches, index), 0.0))
    graph = open_graph(Runtime.ONNX, editor.serialize(), threads=1)

    def run(quantized: Sequence[int], samples: Sequence[tuple[Array, ...]]) -> Array:
        mask = np.isin(np.arange(count), quantized).astype(np.float32)
        return np.stack([graph.run(*sample, mask)[0] for sample in samples])

    samples = inputs[:_SEARCH_IMAGES]
    expected = run([], samples)
    ranked = sorted(range(count), key=lambda index: TokenFidelity.measure(run([index], samples[:1]), expected[:1]).mean)
    for kept in (count // 12, count // 6, count // 4, count // 3):
        if TokenFidelity.measure(run(ranked[kept:], samples), expected).is_accurate:
            return ranked[:kept]
    return ranked[: count // 2]


def _calibrate(
    model: bytes, inputs: Sequence[tuple[Array, ...]], is_static: bool
) -> tuple[GraphEditor, list[_Linear | _Convolution]]:
    """Return an editor for `model` and its quantizable layers, matmuls first, after they have observed `inputs`."""
    with require_extra("tune"):
        from .onnx_editor import GraphEditor
    editor = GraphEditor(model)
    weighted = [node for node in editor.nodes if len(node.input) > 1 and editor.is_constant(node.input[1])]
    linears = [
        _Linear(editor, node)
        for node in weighted
        if node.op_type == "MatMul" and editor.read_constant(node.input[1]).ndim == 2
    ]
    for values in iter_activations(editor.model, [layer.input for layer in linears], inputs):
        for linear in linears:
            linear.observe_channels(values[linear.input])
    layers: list[_Linear | _Convolution] = [*linears]
    if is_static:
        layers += [_Convolution(editor, node) for node in weighted if node.op_type == "Conv"][1:]
        for values in iter_activations(editor.model, [layer.input for layer in layers], inputs):
            for layer in layers:
                layer.observe_range(values[layer.input])
    return editor, layers


class _Linear:
    """A multiplication by constant weights (channels, outputs), with the statistics of its input."""

    def __init__(self, editor: GraphEditor, node: NodeProto) -> None:
        self._editor, self._node = editor, node
        self.input: str = node.input[0]
        self._row_norms = np.linalg.norm(editor.read_constant(node.input[1]), axis=1)
        self._shape: tuple[int, ...] = ()
        self._moments: list[tuple[Array, Array]] = []
        self._peak: float | None = None
        # A preceding LayerNorm can center and scale the channels for free, if a following bias can compensate.
        norm, add = editor.find_producer(self.input), editor.find_only_consumer(node.output[0])
        self._neighbors: tuple[NodeProto, NodeProto] | None = None
        if norm is not None and add is not None and editor.find_only_consumer(self.input) is not None:
            pattern = [(each.op_type, sum(map(editor.is_constant, each.input))) for each in (norm, add)]
            if pattern == [("LayerNormalization", 2), ("Add", 1)]:
                self._neighbors = norm, add

    def observe_channels(self, values: Array) -> None:
        """Record the mean and mean square of each channel of one sample."""
        self._shape, tokens = values.shape, values.reshape(-1, values.shape[-1])
        self._moments.append((tokens.mean(axis=0), np.square(tokens).mean(axis=0)))

    def observe_range(self, values: Array) -> None:
        """Record a sample's largest smoothed and rotated value, which makes the layer's scale static."""
        center, gain = self._compute_smoothing()
        self._peak = max(self._peak or _EPSILON, float(np.abs(_rotate((values - center) * gain)).max()))

    def quantize(self, when: str | None = None) -> None:
        """Replace the node with its INT8 equivalent. A boolean tensor `when` makes that a choice at run time."""
        editor, node = self._editor, self._editor.add_node
        tokens, weight = self._smooth()
        weight = _rotate(weight.T).T
        if padding := len(weight) - self._shape[-1]:
            tokens = node("Pad", tokens, [0] * (2 * len(self._shape) - 1) + [padding])
        groups = node("MatMul", node("Reshape", tokens, [-1, GROUP_CHANNELS]), _ROTATION)
        rows = int(np.prod(self._shape[:-1]))
        tokens = node("Reshape", groups, [1, rows, len(weight)])
        if self._peak is not None:
            product = node("MatMul", _quantize_tensor(editor, tokens, self._peak), _quantize_weight(editor, weight, 1))
        else:
            peaks = node("Max", node("ReduceMax", tokens, [2]), node("Neg", node("ReduceMin", tokens, [2])), _EPSILON)
            scales = node("Div", peaks, float(_ACTIVATION_MAX))  # (1, rows, 1)
            codes = node("QuantizeLinear", tokens, node("Reshape", scales, [-1]), np.full(rows, _ZERO_POINT), axis=1)
            # Runtimes use an integer kernel only if the input has one scale, so apply the tokens' scales afterward.
            unscaled = node("DequantizeLinear", codes, 1.0, _ZERO_POINT)
            product = node("Mul", node("MatMul", unscaled, _quantize_weight(editor, weight, 1)), scales)
        if when is not None:
            product = node("Where", when, product, node("MatMul", tokens, weight))
        node("Reshape", product, [*self._shape[:-1], weight.shape[1]])
        editor.replace(self._node)

    def _compute_smoothing(self) -> tuple[Array, Array]:
        """Return the center and gain that split each channel's magnitude evenly between input and weights."""
        mean, square = np.mean(self._moments, axis=0)
        center = mean if self._neighbors else np.zeros_like(mean)
        spread, norms = np.sqrt(np.maximum(square - center**2, 0)), self._row_norms
        # The floors limit the gain of channels that happened to be quiet during calibration.
        return center, np.sqrt((norms + 0.05 * norms.mean() + _EPSILON) / (spread + 0.3 * spread.mean() + _EPSILON))

    def _smooth(self) -> tuple[str, Array]:
        """Add smoothing to the graph. Return the name of the smoothed input and the weights that compensate for it."""
        editor, (center, gain) = self._editor, self._compute_smoothing()
        weight = editor.read_constant(self._node.input[1])
        if self._neighbors is None:
            return editor.add_node("Mul", self.input, gain), weight / gain[:, None]
        norm, add = self._neighbors
        norm.input[1] = editor.add_constant(editor.read_constant(norm.input[1]) * gain)
        norm.input[2] = editor.add_constant((editor.read_constant(norm.input[2]) - center) * gain)
        bias = int(editor.is_constant(add.input[1]))
        add.input[bias] = editor.add_constant(editor.read_constant(add.input[bias]) + center @ weight)
        return self.input, weight / gain[:, None]


class _Convolution:
    """A convolution with constant weights, and the range of its input."""

    def __init__(self, editor: GraphEditor, node: NodeProto) -> None:
        self._editor, self._node = editor, node
        self.input: str = node.input[0]
        self._peak = _EPSILON

    def observe_range(self, values: Array) -> None:
        self._peak = max(self._peak, float(np.abs(values).max()))

    def quantize(self) -> None:
        """Replace the node with one whose input and weights are quantized."""
        from onnx.helper import get_attribute_value

        editor, (_, weight, *bias) = self._editor, self._node.input
        inputs = (
            _quantize_tensor(editor, self.input, self._peak),
            _quantize_weight(editor, editor.read_constant(weight), 0),
        )
        editor.add_node(
            "Conv", *inputs, *bias, **{each.name: get_attribute_value(each) for each in self._node.attribute}
        )
        editor.replace(self._node)


def _rotate(values: Array) -> Array:
    """Pad the last axis with zeros to a multiple of `GROUP_CHANNELS`, and rotate each group."""
    padded = np.pad(values, [(0, 0)] * (values.ndim - 1) + [(0, -values.shape[-1] % GROUP_CHANNELS)])
    rotated: Array = (padded.reshape(-1, GROUP_CHANNELS) @ _ROTATION).reshape(padded.shape)
    return rotated


def _quantize_tensor(editor: GraphEditor, name: str, peak: float) -> str:
    """Add nodes that round the tensor `name` to 8 bits between -`peak` and `peak`, and return their output."""
    scale = peak / _ACTIVATION_MAX
    codes = editor.add_node("QuantizeLinear", name, scale, _ZERO_POINT)
    return editor.add_node("DequantizeLinear", codes, scale, _ZERO_POINT)


def _quantize_weight(editor: GraphEditor, weight: Array, axis: int) -> str:
    """Add `weight` as integers with one scale per index of `axis`, and return the name of the dequantized tensor."""
    others = tuple(other for other in range(weight.ndim) if other != axis)
    scales = np.abs(weight).max(axis=others, keepdims=True) / WEIGHT_MAX + _EPSILON
    codes = np.rint(weight / scales).astype(np.int8)
    return editor.add_node("DequantizeLinear", codes, scales.ravel(), np.zeros(scales.size, np.int8), axis=axis)
