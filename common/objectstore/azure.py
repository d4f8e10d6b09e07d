"""Reads the environment variables of the Azure CLI, which obstore does not recognize."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from ...protocol.errors import InvalidValue

if TYPE_CHECKING:
    from obstore.store import AzureConfig

_CONNECTION_STRING = "AZURE_STORAGE_CONNECTION_STRING"
_OBSTORE_KEYS = ("AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_ACCESS_KEY", "AZURE_STORAGE_MASTER_KEY")


def load_azure_options(environment: Mapping[str, str]) -> AzureConfig:
    """Return the settings to add to those that obstore reads itself, which take precedence.

    Raises:
        InvalidValue: If the connection string is malformed.
    """
    config: AzureConfig = {}
    account, cli_account = environment.get("AZURE_STORAGE_ACCOUNT_NAME"), environment.get("AZURE_STORAGE_ACCOUNT")
    if not account and (text := environment.get(_CONNECTION_STRING)):
        return _parse_connection_string(text)
    if account and cli_account and account != cli_account:  # The CLI's key belongs to another account.
        return config
    if cli_account:
        config["account_name"] = cli_account
    if (key := environment.get("AZURE_STORAGE_KEY")) and not any(map(environment.get, _OBSTORE_KEYS)):
        config["account_key"] = key
    return config


def _parse_connection_string(text: str) -> AzureConfig:
    """Parse `Name=value` pairs that are separated by semicolons. Errors never quote the text, which is a secret."""
    pairs = (part.partition("=") for part in text.strip().strip("\"'").split(";"))
    fields = {name.strip().lower(): value.strip() for name, _, value in pairs}
    if fields.get("usedevelopmentstorage", "").lower() == "true":
        return {"use_emulator": True}
    account, endpoint = fields.get("accountname"), fields.get("blobendpoint")
    if account and not endpoint:
        scheme = fields.get("defaultendpointsprotocol") or "https"
        endpoint = f"{scheme}://{account}.blob.{fields.get('endpointsuffix') or 'core.windows.net'}"
    if not endpoint or not endpoint.lower().startswith(("http://", "https://")):
        raise InvalidValue(f"{_CONNECTION_STRING}: expected AccountName=NAME or BlobEndpoint=https://HOST")
    config: AzureConfig = {
        "account_name": account or (urlsplit(endpoint).hostname or "").partition(".")[0],
        "endpoint": endpoint.rstrip("/"),
    }
    if account and (key := fields.get("accountkey")):
        config["account_key"] = key
    elif signature := fields.get("sharedaccesssignature"):
        config["sas_key"] = signature
    else:  # obstore would silently use the machine's identity instead.
        raise InvalidValue(f"{_CONNECTION_STRING}: expected AccountName and AccountKey, or SharedAccessSignature")
    return config
