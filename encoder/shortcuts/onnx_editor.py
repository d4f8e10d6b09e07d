"""Rewrites the nodes of an ONNX graph. Requires the `tune` extra."""

from __future__ import annotations

import tempfile
from collections import defaultdict
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import onnxruntime
from numpy.typing import ArrayLike
from onnx import NodeProto, helper, numpy_helper

from ..runtimes import Array


class GraphEditor:
    """Replaces nodes of a model with new subgraphs. Queries describe the graph as it was after constant folding."""

    def __init__(self, model: bytes) -> None:
        self.model = _fold_constants(model)
        graph = self.model.graph
        self.nodes = list(graph.node)
        self._constants = {tensor.name: tensor for tensor in graph.initializer}
        self._outputs = {output.name for output in graph.output}
        self._producers = {name: node for node in self.nodes for name in node.output}
        self._consumers: dict[str, list[NodeProto]] = defaultdict(list)
        for node in self.nodes:
            for name in node.input:
                self._consumers[name].append(node)
        self._names = (f"edit{number}" for number in count())
        self._pending: list[NodeProto] = []
        self._replacements: dict[str, list[NodeProto]] = {}

    def is_constant(self, name: str) -> bool:
        return name in self._constants

    def read_constant(self, name: str) -> Array:
        return numpy_helper.to_array(self._constants[name])

    def find_producer(self, name: str) -> NodeProto | None:
        return self._producers.get(name)

    def find_only_consumer(self, name: str) -> NodeProto | None:
        """Return the node that reads the tensor `name`, or None if there are several or it is a graph output."""
        consumers = self._consumers[name]
        return consumers[0] if len(consumers) == 1 and name not in self._outputs else None

    def add_input(self, shape: tuple[int, ...]) -> str:
        """Append a float32 input to the model and return its name."""
        name = next(self._names)
        self.model.graph.input.append(helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, shape))
        return name

    def add_constant(self, value: ArrayLike) -> str:
        """Add an initializer and return its name. Float64 values are stored as float32."""
        array, name = np.asarray(value), next(self._names)
        self._constants[name] = numpy_helper.from_array(array.astype("f4") if array.dtype == "f8" else array, name)
        return name

    def add_node(self, operator: str, *inputs: str | ArrayLike, **attributes: Any) -> str:
        """Append a node to the pending subgraph and return its output's name. Inputs are tensor names or constants."""
        names = [value if isinstance(value, str) else self.add_constant(value) for value in inputs]
        output = next(self._names)
        self._pending.append(helper.make_node(operator, names, [output], name=output, **attributes))
        return output

    def replace(self, node: NodeProto) -> None:
        """Replace `node` with the pending subgraph, whose last node takes over its output."""
        self._pending[-1].output[0] = node.output[0]
        self._replacements[node.output[0]], self._pending = self._pending, []

    def serialize(self) -> bytes:
        """Return the edited model with its metadata, and without unused constants or operator sets."""
        nodes = [new for node in self.nodes for new in self._replacements.get(node.output[0], [node])]
        used = {name for node in nodes for name in node.input} | self._outputs
        constants = [tensor for name, tensor in self._constants.items() if name in used]
        old, domains = self.model.graph, {node.domain for node in nodes}
        model = helper.make_model(
            helper.make_graph(nodes, old.name, old.input, old.output, constants),
            ir_version=self.model.ir_version,
            opset_imports=[opset for opset in self.model.opset_import if opset.domain in domains],
        )
        model.metadata_props.extend(self.model.metadata_props)
        serialized: bytes = model.SerializeToString()
        return serialized


def _fold_constants(model: bytes) -> onnx.ModelProto:
    """Parse `model` after constant folding, which turns every weight into an initializer.

    For ViT-S/16, this removes a third of the nodes and cuts the load time from 0.15 to 0.09 s. ONNX Runtime's basic
    optimization level emits only standard operators, so every runtime can load the result.
    """
    options = onnxruntime.SessionOptions()
    options.log_severity_level = 3
    options.graph_optimization_level = onnxruntime.GraphOptimizationLevel.ORT_ENABLE_BASIC
    options.add_session_config_entry("session.disable_prepacking", "1")  # This session never runs.
    with tempfile.TemporaryDirectory() as directory:
        options.optimized_model_filepath = str(Path(directory) / "folded.onnx")
        onnxruntime.InferenceSession(
            model, options, providers=["CPUExecutionProvider"], disabled_optimizers=["MatMulAddFusion"]
        )
        return onnx.load(options.optimized_model_filepath)
