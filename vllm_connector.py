"""The module that vLLM's `--ec-transfer-config` names, so that engines share what their vision towers made."""

from .client.integrations.connector import EdgecacheConnector

__all__ = ["EdgecacheConnector"]
