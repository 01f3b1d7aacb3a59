"""The REST client and the helpers that guest.py uses. The virtual machine has only Python's standard library."""

import base64
import io
import json
import ssl
import subprocess
import time
import urllib.error
import urllib.request
import zipfile

ADDRESS = "127.0.0.11"
TIMEOUT = 900


class RequestError(Exception):
    pass


def shell(command):
    result = subprocess.run(command, shell=True, check=False, capture_output=True, text=True)
    if result.returncode != 0:
        raise RuntimeError(f"{command}: {result.stdout}{result.stderr}")
    return result.stdout.strip()


def wait_for(description, condition):
    """Returns the first true result of a condition. A failed request counts as false."""
    deadline = time.monotonic() + TIMEOUT
    last_error = None
    while time.monotonic() < deadline:
        try:
            result = condition()
        except (OSError, RequestError) as error:
            last_error = error
        else:
            if result:
                return result
        time.sleep(0.5)
    raise TimeoutError(f"timed out waiting for {description}; last error: {last_error}")


def zip_archive(files):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, content in files.items():
            archive.writestr(name, content)
    return buffer.getvalue()


class Client:
    def __init__(self, password):
        self.context = ssl.create_default_context(cafile="/var/lib/conclave/identity/ca.pem")
        self.credentials = base64.b64encode(f"admin:{password}".encode()).decode()

    def load(self, request):
        try:
            with urllib.request.urlopen(request, context=self.context, timeout=TIMEOUT) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            raise RequestError(f"{request.full_url}: {error.code} {error.read()}") from None

    def status(self):
        return self.load(urllib.request.Request(f"https://{ADDRESS}:8500/v1/cluster/status"))

    def send(self, method, path, body=None):
        headers = {"Authorization": f"Basic {self.credentials}", "Tenant": "default_tenant"}
        headers["Content-Type"] = "application/json" if isinstance(body, dict) else "application/octet-stream"
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        return self.load(urllib.request.Request(f"https://{ADDRESS}/api/v3.1{path}", data, headers, method=method))

    def wait_until_healthy(self):
        wait_for("a healthy node", lambda: self.status()["status"] == "healthy" and self.send("GET", "/status"))

    def deploy(self, name, implementation, files, imports=()):
        """Creates a deployment whose only operation has no retries."""
        operation = {"implementation": implementation, "executor": "central_deployment_agent", "max_retries": 0}
        blueprint = {
            "tosca_definitions_version": "cloudify_dsl_1_5",
            "imports": ["cloudify/types/types.yaml", *imports],
            "node_templates": {"node": {"type": "cloudify.nodes.Root", "interfaces": {"test": {"run": operation}}}},
        }
        files = {"blueprint.yaml": json.dumps(blueprint), **files}
        archive = zip_archive({f"app/{path}": content for path, content in files.items()})
        self.send("PUT", f"/blueprints/{name}?application_file_name=blueprint.yaml", archive)
        deployment = self.send("PUT", f"/deployments/{name}", {"blueprint_id": name})
        self.succeed(deployment["create_execution"])

    def upload_plugin(self, name, code):
        """Uploads a wagon with one module, which is named like the plugin."""
        metadata = f"{name}-1.dist-info"
        wheel_name = f"{name}-1-py3-none-any.whl"
        wheel = {
            f"{name}.py": code,
            f"{metadata}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n",
            f"{metadata}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
            f"{metadata}/RECORD": "",
        }
        package = {"package_name": name, "package_version": "1"}
        description = {**package, "archive_name": f"{name}.wgn", "supported_platform": "any", "wheels": [wheel_name]}
        wagon = {f"{name}/package.json": json.dumps(description), f"{name}/wheels/{wheel_name}": zip_archive(wheel)}
        definition = {"plugins": {name: {"executor": "central_deployment_agent", **package}}}
        upload = {f"{name}.wgn": zip_archive(wagon), "plugin.yaml": json.dumps(definition)}
        self.send("POST", "/plugins", zip_archive(upload))

    def start(self, deployment):
        body = {
            "deployment_id": deployment,
            "workflow_id": "execute_operation",
            "parameters": {"operation": "test.run"},
        }
        return self.send("POST", "/executions", body)["id"]

    def finish(self, execution):
        def ended():
            current = self.send("GET", f"/executions/{execution}")
            return current if current["status"] in ("terminated", "failed", "cancelled") else None

        return wait_for(f"the end of execution {execution}", ended)

    def succeed(self, execution):
        ended = self.finish(execution)
        assert ended["status"] == "terminated", f"{ended['deployment_id']}: {ended['error']}"
