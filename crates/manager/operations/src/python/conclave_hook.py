"""Calls an event hook as Cloudify does: with the event's context as its only positional argument."""

import io
import logging
from typing import Any

from cloudify.utils import get_func


def run(ctx: Any, function: str, context: "dict[str, Any]", inputs: "dict[str, Any]") -> str:
    """Returns what the hook has logged, because it belongs to no execution."""
    # Without an execution token, the library's REST client uses the hook's API token.
    ctx._context.update(type="hook", execution_token=None)
    log = io.StringIO()
    ctx._logger = logging.Logger("hook", logging.INFO)
    ctx._logger.addHandler(logging.StreamHandler(log))
    get_func(function)(context, **inputs)
    return log.getvalue()
