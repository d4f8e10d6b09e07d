"""The programs of `libraries.py`. Each function loads its model and returns what a user would pass to `cached`."""

import dataclasses
import hashlib
import os
from pathlib import Path

import numpy as np
from PIL import Image

MINILM = "sentence-transformers/all-MiniLM-L6-v2"


@dataclasses.dataclass
class Product:
    id: int
    name: str
    price: float
    tags: list


def resnet():
    import timm
    import torch

    model = timm.create_model("resnet18.a1_in1k", pretrained=True).eval()
    transform = timm.data.create_transform(**timm.data.resolve_model_data_config(model))

    @torch.inference_mode()
    def classify(path):
        return int(model(transform(Image.open(path).convert("RGB"))[None]).argmax())

    return classify


def catalog(count):
    classify = resnet()
    products = [Product(number, f"product {number}", 1.5 * number, ["new"]) for number in range(count)]
    return lambda path: products[classify(path)].price


def frame():
    import pandas as pd

    classify, numbers = resnet(), np.arange(100_000)
    columns = {"name": [f"product {number}" for number in numbers], "price": 1.5 * numbers}
    products = pd.DataFrame(columns | {"added": pd.to_datetime(numbers, unit="h")}, index=pd.Index(numbers, name="id"))
    return lambda path: float(products.loc[classify(path), "price"])


def siglip():
    import torch
    from transformers import AutoImageProcessor, AutoModel

    processor = AutoImageProcessor.from_pretrained("google/siglip2-base-patch16-224")
    model = AutoModel.from_pretrained("google/siglip2-base-patch16-224")

    @torch.no_grad()
    def embed(path):
        return model.get_image_features(**processor(Image.open(path), return_tensors="pt")).pooler_output[0].numpy()

    return embed


def yolo():
    """The trained weights are not on the Hub. Random ones take the same time, but leave no boxes to sort."""
    import torch
    import torchvision
    from ultralytics import YOLO
    from ultralytics.utils.nms import TorchNMS

    torchvision.ops.nms = TorchNMS.nms  # PyPI's operators do not load beside the CPU build of torch.
    if not (weights := Path(os.environ["YOLO_CONFIG_DIR"], "yolo11n.pt")).exists():
        YOLO("yolo11n.yaml").save(weights)
    model = YOLO(weights)
    torch.set_num_threads(1)
    return lambda path: model(path)[0].boxes.data.numpy()


def minilm():
    import torch
    from transformers import AutoModel, AutoTokenizer

    tokenizer, model = AutoTokenizer.from_pretrained(MINILM), AutoModel.from_pretrained(MINILM)

    @torch.no_grad()
    def embed(text):
        return model(**tokenizer(text, return_tensors="pt")).last_hidden_state.mean(1)[0].numpy()

    return embed


def sentences():
    from sentence_transformers import SentenceTransformer

    model = SentenceTransformer(MINILM, device="cpu")
    return lambda text: model.encode(text)


def infer(text):
    """Stand in for a model of about a millisecond."""
    return hashlib.pbkdf2_hmac("sha256", text.encode(), b"", 4000)[0]


def memo():
    norms = {}

    def score(word):
        if word not in norms:
            norms[word] = float(sum(word.encode()))
        return infer(word) / norms[word]

    return score
