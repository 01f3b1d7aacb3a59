"""Keeps a retried request from repeating its first attempt or conflicting with it.

Cloudify's client retries a request after a lost connection or a 503 response. If the manager had already started an
execution, the retry would start another. If it had stored the update of a node instance, the retry carries an outdated
version and gets a 409 response, which would fail the operation.
"""

import json
import threading
import uuid
from typing import Any

CONFLICT = 409


def instance_with_values(client: Any, url: str, update: Any) -> Any:
    """Returns the node instance if it has all values of the update, and otherwise None."""
    instance = client.get(url)
    # The round trip turns tuples into lists and keys into strings, as in the stored values.
    sent = json.loads(json.dumps(update))
    return instance if all(instance.get(field) == sent[field] for field in sent if field != "version") else None


def make_retries_safe(client_class: Any) -> None:
    """Patches Cloudify's `ClusterHTTPClient`. Versions of the library that retry differently are left unchanged."""
    if not hasattr(client_class, "_should_retry_request"):
        return
    send, should_retry = client_class.do_request, client_class._should_retry_request
    request = threading.local()

    def record_retry(self: Any, *args: Any, **kwargs: Any) -> Any:
        will_retry = should_retry(self, *args, **kwargs)
        request.was_retried = request.was_retried or will_retry
        return will_retry

    def do_request(self: Any, method: Any, url: str, *args: Any, **kwargs: Any) -> Any:
        request.was_retried = False
        kwargs["headers"] = {"Idempotency-Key": str(uuid.uuid4()), **(kwargs.get("headers") or {})}
        try:
            return send(self, method, url, *args, **kwargs)
        except Exception as error:
            update = kwargs.get("data")
            is_update = url.startswith("/node-instances/") and isinstance(update, dict)
            # Without a retry, equal values were written by another operation, which is a real conflict.
            if is_update and request.was_retried and getattr(error, "status_code", None) == CONFLICT:
                instance = instance_with_values(self, url, update)
                if instance is not None:
                    return instance
            raise

    client_class._should_retry_request = record_retry
    client_class.do_request = do_request
