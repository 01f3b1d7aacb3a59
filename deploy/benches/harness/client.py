"""A REST client that ends the benchmark if a request or a workflow fails."""

import base64
import http.client
import io
import json
import ssl
import sys
import tarfile
import time
import urllib.parse
from typing import Any

FINAL_STATUSES = ("terminated", "failed", "cancelled")


def pack_blueprint(files: dict[str, str]) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        for name, text in files.items():
            content = text.encode()
            entry = tarfile.TarInfo(f"blueprint/{name}")
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    return archive.getvalue()


class Client:
    """Keeps one connection, so that no measurement includes a TLS handshake for each request."""

    def __init__(self, url: str, ca_cert: str, username: str, password: str) -> None:
        context = ssl.create_default_context(cafile=ca_cert)
        context.check_hostname = False
        self.url = url
        self.connection = http.client.HTTPSConnection(urllib.parse.urlsplit(url).netloc, context=context, timeout=600)
        self.headers = {"Tenant": "default_tenant", "Content-Type": "application/json"}
        self.log_in(username, password)

    def log_in(self, username: str, password: str) -> None:
        login = base64.b64encode(f"{username}:{password}".encode()).decode()
        self.headers["Authorization"] = f"Basic {login}"

    def call(self, method: str, path: str, body: object = None) -> Any:
        return json.loads(self.send(method, path, body))

    def send(self, method: str, path: str, body: object = None) -> bytes:
        status, text = self.exchange(method, path, body)
        if status >= 400:
            sys.exit(f"{method} {path}: {text.decode()}")
        return text

    def exchange(self, method: str, path: str, body: object = None) -> tuple[int, bytes]:
        """Returns the status and the body of any response."""
        data = body if isinstance(body, bytes) or body is None else json.dumps(body)
        self.connection.request(method, f"/api/v3.1{path}", data, self.headers)
        response = self.connection.getresponse()
        return response.status, response.read()

    def upload_files(self, blueprint: str, files: dict[str, str]) -> None:
        path = f"/blueprints/{blueprint}?application_file_name=blueprint.yaml&async_upload=true"
        self.call("PUT", path, pack_blueprint(files))

    def create(self, blueprint: str, deployment: str) -> None:
        self.call("PUT", f"/deployments/{deployment}", {"blueprint_id": blueprint, "inputs": {}})

    def run(self, deployment: str, workflow: str) -> float:
        """Returns the seconds until the execution has ended."""
        began = time.perf_counter()
        execution = self.call("POST", "/executions", {"deployment_id": deployment, "workflow_id": workflow})
        while not execution.get("ended_at"):
            # Polling adds at most 5 ms or 2.5%, and puts little load on a long execution.
            time.sleep(max(0.005, (time.perf_counter() - began) / 40))
            execution = self.call("GET", f"/executions/{execution['id']}?_include=id,status,error,ended_at")
        taken = time.perf_counter() - began
        if execution["status"] != "terminated":
            sys.exit(f"{deployment}: {execution['status']}: {execution['error']}")
        return taken

    def wait(self, path: str) -> None:
        """Waits until an execution or an execution group has succeeded or was cancelled."""
        began = time.perf_counter()
        while (status := self.call("GET", f"{path}?_include=status")["status"]) not in FINAL_STATUSES:
            time.sleep(max(0.005, (time.perf_counter() - began) / 40))
        if status == "failed":
            sys.exit(f"{path} has failed")

    def install(self, blueprint: str, deployment: str) -> float:
        self.create(blueprint, deployment)
        return self.run(deployment, "install")
