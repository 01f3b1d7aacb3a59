"""Lets the requests of a Python operation share their connections to the managers.

Cloudify's library creates a new session for nearly every request, and a TLS handshake costs more than the request.
"""

import os
import time
from collections.abc import Callable
from typing import Any

# Older connections are not reused, because a manager might close one for being idle just as a request is sent.
MAX_AGE_SECONDS = 5


class SharedAdapter:
    """Sends requests through connection pools that outlive their sessions."""

    def __init__(self, adapter_class: Any) -> None:
        self.adapter_class = adapter_class
        self.adapters: dict[str, tuple[float, Any]] = {}

    def send(self, request: Any, **options: Any) -> Any:
        # A forked process must not use its parent's sockets, and a connection was verified with one set of options.
        key = repr((os.getpid(), options.get("verify"), options.get("cert")))
        created_at, adapter = self.adapters.get(key, (0.0, None))
        if adapter is None or time.monotonic() - created_at > MAX_AGE_SECONDS:
            adapter = self.adapter_class()
            self.adapters[key] = (time.monotonic(), adapter)
        return adapter.send(request, **options)


def share_connections(requests: Any, is_manager: "Callable[[str], bool]") -> None:
    """Replaces the default adapter for the managers' URLs. An adapter that a plugin has configured stays in use."""
    adapter_class = requests.adapters.HTTPAdapter
    shared = SharedAdapter(adapter_class)
    default_options = adapter_class().poolmanager.connection_pool_kw
    get_own_adapter = requests.Session.get_adapter

    def get_adapter(session: Any, url: str) -> Any:
        own = get_own_adapter(session, url)
        is_plain = type(own) is adapter_class and own.max_retries.total == 0
        is_default = is_plain and own.poolmanager.connection_pool_kw == default_options
        return shared if is_default and is_manager(url) else own

    requests.Session.get_adapter = get_adapter
