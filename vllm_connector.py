"""The connector module for vLLM's `--ec-transfer-config`, which lets engines share vision encoder outputs."""

from .integrations.engines.vllm_connector import EdgecacheConnector

__all__ = ["EdgecacheConnector"]
