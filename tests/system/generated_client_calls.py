"""Calls a node through the `generated` package and OpenAI clients. `test_generated_client.py` runs this file.

Usage: generated_client_calls.py URL TOKEN IMAGE BATCH
"""

import base64
import hashlib
import importlib
import io
import pkgutil
import sys
from pathlib import Path

import numpy as np
import openai
from generated import AuthenticatedClient, models
from generated.api import default
from generated.types import File
from langchain_openai import OpenAIEmbeddings
from safetensors.numpy import load

url, token, image, batch = *sys.argv[1:3], *(Path(name).read_bytes() for name in sys.argv[3:])
# The proxy header makes the node require the token.
client = AuthenticatedClient(url, token, headers={"Via": "1.1 test"}, raise_on_unexpected_status=True)
uncalled = {module.name for module in pkgutil.iter_modules(default.__path__)}


def call(operation, *arguments, status=200, **options):
    uncalled.discard(operation)
    module = importlib.import_module(f"{default.__name__}.{operation}")
    response = module.sync_detailed(*arguments, client=client, **options)
    assert response.status_code == status, (operation, response.status_code, response.content)
    return response.parsed


digest = f"sha256:{hashlib.sha256(image).hexdigest()}"
call("has_features", digest, status=404)
assert "no node holds" in call("get_features", digest, status=404).detail
features = np.load(call("encode_image", body=File(io.BytesIO(image))).payload)
assert features.std() > 0
call("has_features", digest)
assert np.array_equal(np.load(call("get_features", digest).payload), features)
many = call("get_many_features", body=models.Digests([digest]))
assert np.array_equal(load(many.payload.read())[digest], features)

data_url = f"data:image/jpeg;base64,{base64.b64encode(image).decode()}"
embeddings = call("create_embeddings", body=models.Inputs(input_=[data_url, digest]))
vector, model = embeddings.data[0].embedding, embeddings.model
assert embeddings.data[1].embedding == vector
assert np.allclose(vector, features.mean(axis=0) / np.linalg.norm(features.mean(axis=0)), atol=1e-4)
assert "files" in call("create_embeddings", body=models.Inputs(input_="cat 1.jpg"), status=400).error.message

sdk = openai.OpenAI(base_url=f"{url}/v1", api_key=token)
assert sdk.embeddings.create(model=model, input=digest, user="me").data[0].embedding == vector
chain = OpenAIEmbeddings(base_url=f"{url}/v1", api_key=token, model=model, check_embedding_ctx_length=False)
assert chain.embed_documents([data_url, digest]) == [vector, vector]

np.save(file := io.BytesIO(), mine := np.random.default_rng(0).normal(size=(4, 8)).astype(np.float32))
name, own = "name:shelf 17/today", {"encoder": "mine", "version": "1"}
assert call("put_features", name, body=File(io.BytesIO(file.getvalue())), exact=True, status=201, **own).copies == 1
assert np.array_equal(np.load(call("get_features", name, **own).payload), mine)
assert call("put_many_features", body=File(io.BytesIO(batch)), **own).copies == [1]
assert call("invalidate", body=models.Invalidation(encoder="mine", version="2")).forgotten == 2

call("add_label", digest, body=models.NewLabel(name="photo.jpg"), status=204)
call("encode_image", body=File(io.BytesIO(image + b"\0")))
(match,) = call("find_similar", hashlib.sha256(image + b"\0").hexdigest()).similar
assert (match.digest, match.labels[0].name) == (digest, "photo.jpg")
call("delete_features", digest, status=204)
call("put_state", digest, body=File(io.BytesIO(b"encrypted state")), status=204)
assert call("get_state_piece", digest, start=10, size=5).payload.read() == b"state"
call("get_model", model)
call("get_model_head", model)
for operation in sorted(uncalled):
    if operation.startswith(("get_", "is_", "list_")):
        call(operation)
