"""Moves the requests of a Python operation from a hung manager to one that responds.

The kernel keeps a hung manager's connections open, so Cloudify's client sees no error that it would retry. A short
timeout would also abort requests that are merely slow. This module instead sends health checks while a request waits.
"""

import os
import sys
import threading
from concurrent.futures import Future, wait
from typing import Any
from urllib.parse import urlsplit

from conclave_connections import share_connections
from conclave_properties import recover_rejected_updates
from conclave_retries import make_retries_safe
from conclave_worker import route_to_worker

# The interval between health checks, and the timeout of each. `timeout_scale` multiplies it.
HEALTH_CHECK_SECONDS = 3


def manager_addresses() -> "list[str]":
    """Returns `host:port` of each manager that the current operation may use."""
    port = os.environ.get("REST_PORT")
    hosts = os.environ.get("REST_HOST", "").lower().split(",")
    return [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host in hosts]


def health_check_seconds() -> int:
    return HEALTH_CHECK_SECONDS * int(os.environ.get("CONCLAVE_TIMEOUT_SCALE", "1"))


def is_handshake_timeout(error: "BaseException | None") -> bool:
    """Recognizes a timeout of the TLS handshake, which `requests` reports as a read timeout."""
    while error is not None:
        if "handshake operation timed out" in str(error):
            return True
        error = error.__context__
    return False


def run_in_background(function: Any) -> "Future[Any]":
    """Calls the function in a thread that does not delay the exit of the process."""
    future: Future[Any] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    try:
        threading.Thread(target=run, name="manager request", daemon=True).start()
    except RuntimeError:
        # An interpreter that is shutting down cannot start threads.
        run()
    return future


class ManagerFailover:
    """Sends requests, and reports a hung manager as a connection error, which Cloudify's client retries."""

    def __init__(self, requests: Any) -> None:
        self.requests = requests
        self.send_directly = requests.Session.send
        # The manager that receives all requests since another one hung. Each new client would try the hung one first.
        self.replacement: str | None = None

    def send(self, session: Any, request: Any, options: Any) -> Any:
        url = urlsplit(request.url)
        if url.netloc not in manager_addresses():
            return self.send_directly(session, request, **options)
        address = self.replacement or url.netloc
        request.url = url._replace(netloc=address).geturl()
        pending = run_in_background(lambda: self.send_directly(session, request, **options))
        while not wait([pending], health_check_seconds()).done:
            replacement = self.find_replacement(address, options)
            has_response = pending.done() and pending.exception() is None
            if replacement is not None and not has_response:
                self.replacement = replacement
                raise self.requests.ConnectionError(f"the manager at {address} is not responding")
        error = pending.exception()
        if error is not None or pending.result().status_code > 500:
            # The client must be able to choose another manager for its retry.
            self.replacement = None
        if is_handshake_timeout(error):
            raise self.requests.ConnectionError(f"the TLS handshake with {address} timed out") from error
        # A shared connection needs no handshake, so a hung manager causes a read timeout, which no client retries.
        if isinstance(error, self.requests.ReadTimeout) and not self.responds(address, options):
            raise self.requests.ConnectionError(f"the manager at {address} is not responding") from error
        return pending.result()

    def find_replacement(self, address: str, options: Any) -> "str | None":
        """Returns another manager that responds, if the one at this address does not."""
        others = [other for other in manager_addresses() if other != address]
        if not others or self.responds(address, options):
            return None
        return next((other for other in others if self.responds(other, options)), None)

    def responds(self, address: str, options: Any) -> bool:
        request = self.requests.Request("GET", f"https://{address}/api/version").prepare()
        check_options = dict(options, timeout=health_check_seconds(), stream=False, allow_redirects=False)
        try:
            with self.requests.Session() as session:
                self.send_directly(session, request, **check_options)
        except self.requests.RequestException:
            return False
        return True


def install() -> None:
    """Patches the HTTP clients that Cloudify's library has imported."""
    route_to_worker()
    recover_rejected_updates(getattr(sys.modules.get("cloudify.context"), "NodeInstanceContext", None))
    make_retries_safe(getattr(sys.modules.get("cloudify.cluster"), "ClusterHTTPClient", None))
    requests = sys.modules.get("requests")
    if requests is not None:
        share_connections(requests, lambda url: urlsplit(url).netloc in manager_addresses())
        failover = ManagerFailover(requests)
        requests.Session.send = lambda session, request, **options: failover.send(session, request, options)


if __name__ == "__main__":
    # This is the entry point of an operation that has its own interpreter.
    from cloudify import dispatch

    install()
    dispatch.main()
