"""Times what a person who deploys waits for. Each measurement has a floor from the same run."""

import io
import json
import os
import pathlib
import secrets
import statistics
import subprocess
import sysconfig
import time
import zipfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from harness.arguments import cluster_parser
from harness.client import Client
from harness.cluster import Cluster, run_sql, start_cluster
from harness.measurements import timed
from harness.results import table_header, table_row
from harness.workloads import EMPTY_SCRIPT, HELLO

HEADER = "tosca_definitions_version: cloudify_dsl_1_5\nimports: [cloudify/types/types.yaml]\n"
RELEASE = "inputs: {release: {default: first}}\n"
SERVICE = HEADER + RELEASE + "node_templates: {service: {type: cloudify.nodes.Root}}\n"
LAUNCHER = pathlib.Path(__file__).parents[1] / "distribution/cfy_launcher.py"
ROUNDS = 5
CALLS = 200
CTX_SCRIPT = f"""#!/bin/bash -e
nanoseconds() {{
    local start=$(date +%s%N)
    for ((call = 0; call < {CALLS}; call++)); do "$@" > /dev/null; done
    echo $(($(date +%s%N) - start))
}}
ctx instance runtime-properties ctx "@$(nanoseconds ctx node id)"
ctx instance runtime-properties floor "@$(nanoseconds /bin/true)"
"""
HOSTS = 500
COMPONENTS = 20
WHEELS = 12
GROUP_SIZE = 500


@dataclass
class Comparison:
    work: str
    seconds: float
    floor: str
    floor_seconds: float


@dataclass
class Bench:
    cluster: Cluster
    # The directory of the virtual environment's `python` and `cfy`.
    cfy_programs: pathlib.Path

    def upload(self, blueprint: str, script: str = EMPTY_SCRIPT) -> str:
        name = new_name()
        self.cluster.client().upload_files(name, {"blueprint.yaml": blueprint, "hello.sh": script})
        return name

    def new_directory(self) -> pathlib.Path:
        directory = self.cluster.directory.parent / new_name()
        directory.mkdir()
        return directory


def new_name() -> str:
    return f"n{secrets.token_hex(4)}"


def deploy(client: Client, blueprint: str) -> str:
    deployment = new_name()
    client.install(blueprint, deployment)
    return deployment


def update(client: Client, deployment: str, is_preview: bool = False) -> None:
    request = {"inputs": {"release": new_name()}, "preview": is_preview}
    started = client.call("POST", f"/deployment-updates/{deployment}/update/initiate", request)
    if not is_preview:
        client.wait(f"/executions/{started['execution_id']}")


def median_time(work: Callable[[], object], rounds: int = ROUNDS) -> float:
    return statistics.median(timed(work) for _ in range(rounds))


def time_cfy(bench: Bench) -> Iterator[Comparison]:
    home = bench.new_directory()
    (home / "app").mkdir()
    (home / "app/blueprint.yaml").write_text(HELLO)
    (home / "app/hello.sh").write_text(EMPTY_SCRIPT)
    stock: list[str | pathlib.Path] = [bench.cfy_programs / "cfy"]

    def run(*command: str | pathlib.Path) -> None:
        subprocess.run(command, cwd=home, env={**os.environ, "CFY_WORKDIR": str(home)}, capture_output=True, check=True)

    def install(*cfy: str | pathlib.Path) -> None:
        name = new_name()
        run(*cfy, "install", "app/blueprint.yaml", "-b", name, "-d", name)

    facts = bench.cluster.facts
    login = ["-u", facts["admin"]["username"], "-p", facts["admin"]["password"], "-t", "default_tenant"]
    run(*stock, "profiles", "use", facts["nodes"][0]["address"], *login, "--ssl", "-c", facts["ca_cert"])
    bundled = median_time(lambda: install(bench.cfy_programs / "python", LAUNCHER))
    yield Comparison("The bundled `cfy install`", bundled, "`cfy` from PyPI", median_time(lambda: install(*stock)))


def time_ctx(bench: Bench) -> Iterator[Comparison]:
    client = bench.cluster.client()
    deployment = deploy(client, bench.upload(HELLO, CTX_SCRIPT))
    times = client.call("GET", f"/node-instances?deployment_id={deployment}")["items"][0]["runtime_properties"]
    yield Comparison(f"{CALLS} `ctx` calls", times["ctx"] / 1e9, "`/bin/true`", times["floor"] / 1e9)


def time_update(bench: Bench) -> Iterator[Comparison]:
    lines = ["node_types: {App: {derived_from: cloudify.nodes.Root, properties: {release: {default: fixed}}}}"]
    lines += ["node_templates:", "  changed: {type: App, properties: {release: {get_input: release}}}"]
    for host in range(HOSTS):
        hosted = f"{{type: cloudify.relationships.contained_in, target: host{host}}}"
        connected = "{type: cloudify.relationships.connected_to, target: host0}"
        lines += [f"  host{host}: {{type: App}}", f"  app{host}: {{type: App, relationships: [{hosted}, {connected}]}}"]
    blueprint = bench.upload(HEADER + RELEASE + "\n".join(lines))
    client = bench.cluster.client()
    floor = ("Creating and installing them", median_time(lambda: deploy(client, blueprint), rounds=3))
    deployment = deploy(client, blueprint)
    previewed = median_time(lambda: update(client, deployment, is_preview=True), rounds=3)
    yield Comparison(f"A preview of {2 * HOSTS:,} nodes", previewed, *floor)
    yield Comparison("Their update", median_time(lambda: update(client, deployment), rounds=3), *floor)


def time_components(bench: Bench) -> Iterator[Comparison]:
    child = bench.upload(SERVICE)
    inputs = {"release": {"get_input": "release"}}
    config = {"blueprint": {"id": child, "external_resource": True}, "deployment": {"inputs": inputs}}
    component = {"type": "cloudify.nodes.Component", "properties": {"resource_config": config}}
    templates = {f"part{number}": component for number in range(COMPONENTS)}
    parent = bench.upload(f"{HEADER}{RELEASE}node_templates: {json.dumps(templates)}")
    client = bench.cluster.client()
    # The first Python operation builds the base environment.
    deploy(client, parent)
    together = timed(lambda: deploy(client, parent))
    with ThreadPoolExecutor(COMPONENTS) as pool:
        apart = timed(lambda: list(pool.map(lambda _: deploy(bench.cluster.client(), child), range(COMPONENTS))))
    yield Comparison(f"Installing {COMPONENTS} components", together, "Separate deployments", apart)


def write_wheel(directory: pathlib.Path, name: str, requirements: list[str]) -> pathlib.Path:
    """Writes a wheel with a copy of the top of Python's library, which has about 4 MB of source."""
    path = directory / f"{name}-1.0-py3-none-any.whl"
    metadata = ["Metadata-Version: 2.1", f"Name: {name}", "Version: 1.0"]
    metadata += [f"Requires-Dist: {requirement}" for requirement in requirements]
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as wheel:
        wheel.writestr(f"{name}/__init__.py", "def run(**inputs): pass\n")
        for source in pathlib.Path(sysconfig.get_path("stdlib")).glob("*.py"):
            wheel.write(source, f"{name}/copied/{source.name}")
        wheel.writestr(f"{name}-1.0.dist-info/METADATA", "\n".join(metadata))
        wheel.writestr(f"{name}-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{name}-1.0.dist-info/RECORD", "")
    return path


def upload_plugin(client: Client, directory: pathlib.Path) -> tuple[str, str]:
    """Returns the ID of a new plugin, and a blueprint with one operation of it."""
    name = new_name()
    libraries = [f"{name}_part{number}" for number in range(WHEELS)]
    wheels = [write_wheel(directory, library, []) for library in libraries] + [write_wheel(directory, name, libraries)]
    package = {
        "archive_name": f"{name}.wgn",
        "package_name": name,
        "package_version": "1.0",
        "package_source": name,
        "supported_platform": "any",
        "supported_python_versions": ["py3"],
        "wheels": [wheel.name for wheel in wheels],
    }
    wagon, upload = io.BytesIO(), io.BytesIO()
    with zipfile.ZipFile(wagon, "w") as archive:
        archive.writestr(f"{name}/package.json", json.dumps(package))
        for wheel in wheels:
            archive.write(wheel, f"{name}/wheels/{wheel.name}")
    declaration = f"plugins: {{large: {{executor: central_deployment_agent, package_name: {name}}}}}\n"
    with zipfile.ZipFile(upload, "w") as archive:
        archive.writestr(f"{name}.wgn", wagon.getvalue())
        archive.writestr("plugin.yaml", declaration)
    plugin = client.call("POST", "/plugins", upload.getvalue())
    return plugin["id"], HELLO.replace("hello.sh", f"large.{name}.run") + declaration


def time_plugin(bench: Bench) -> Iterator[Comparison]:
    client = bench.cluster.client()
    wheels = bench.new_directory()
    plugin, blueprint = upload_plugin(client, wheels)
    states = f"/plugins/{plugin}?_include=installation_state"
    started = time.perf_counter()
    while any(host["state"] not in ("installed", "error") for host in client.call("GET", states)["installation_state"]):
        time.sleep(0.1)
    built = time.perf_counter() - started
    uploaded = bench.upload(blueprint)
    first = timed(lambda: deploy(client, uploaded))
    unzip = ["unzip", "-q", "*.whl", "-d", "unpacked"]
    floor = ("`unzip` of its wheels", timed(lambda: subprocess.run(unzip, cwd=wheels, capture_output=True, check=True)))
    yield Comparison("From a plugin's upload until all nodes have built it", built, *floor)
    yield Comparison("Its first operation after that", first, *floor)


def time_group_deletion(bench: Bench) -> Iterator[Comparison]:
    client = bench.cluster.client()
    members = [{"id": f"member{number}"} for number in range(GROUP_SIZE)]
    client.call(
        "PUT", "/deployment-groups/members", {"blueprint_id": bench.upload(SERVICE), "new_deployments": members}
    )
    statement = "BEGIN; DELETE FROM deployments WHERE id LIKE 'member%'; ROLLBACK"
    floor = timed(lambda: run_sql(bench.cluster.primary_directory(), statement, "conclave"))
    deleted = timed(lambda: bench.cluster.client().send("DELETE", "/deployment-groups/members?delete_deployments=true"))
    yield Comparison(f"Deleting a group of {GROUP_SIZE}", deleted, "One SQL statement", floor)


MEASUREMENTS = {
    "cfy": time_cfy,
    "ctx": time_ctx,
    "update": time_update,
    "components": time_components,
    "plugin": time_plugin,
    "group": time_group_deletion,
}


def main() -> None:
    parser = cluster_parser(__doc__)
    parser.add_argument("cfy_programs", type=pathlib.Path, help="the `bin` directory of cfy; deploy/bench supplies it")
    parser.add_argument("--only", nargs="+", choices=MEASUREMENTS, default=list(MEASUREMENTS))
    options = parser.parse_args()
    with start_cluster(options.program) as cluster:
        print(table_header("Work", "Seconds", "Floor or peer", "Seconds", "Ratio"))
        for name in options.only:
            for row in MEASUREMENTS[name](Bench(cluster, options.cfy_programs)):
                ratio = f"{row.seconds / row.floor_seconds:.1f}"
                print(
                    table_row(row.work, f"{row.seconds:.2f}", row.floor, f"{row.floor_seconds:.2f}", ratio), flush=True
                )


if __name__ == "__main__":
    main()
