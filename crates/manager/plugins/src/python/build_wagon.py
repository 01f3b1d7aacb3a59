"""The steps that build a wagon with pip. They run the plugin's code, so they are started in a sandbox.

The arguments are the name of a step and the path of the request. Each step prints its result as JSON on the last line.
The steps share the current directory, and must work with Python 3.8.
"""

from __future__ import annotations

import base64
import email
import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Callable, Sequence
from email.message import Message
from pathlib import Path
from typing import Any

# The oldest pip with which pip_filter.py has been tested.
MIN_PIP_VERSION = 23
YAML_NAME = re.compile(r"plugin(_\d+_\d+)?\.ya?ml")
YAML_PACKAGE_NAME = re.compile(r"""\bpackage_name["']?\s*:\s*["']?([\w.-]+)""")
YAML_PACKAGE_VERSION = re.compile(r"""\bpackage_version["']?\s*:\s*["']?(\d[\w.+!-]*)""")
REQUIREMENT = re.compile(r"Requires-Dist:\s*([\w.-]+)\s*(\[[^\]]*\])?\s*(@\s*\S+)?(.*)", re.DOTALL)

PIP_FILTER_DIR = Path(__file__).parent / "pip-filter"
HOME = Path.cwd()
SOURCE_DIR = HOME / "source"
PLUGIN_WHEEL_DIR = HOME / "plugin-wheel"
WHEELS_DIR = HOME / "wheels"
YAML_DIR = HOME / "yaml"
SUMMARY_FILE = HOME / "summary.json"
PYTHON_TAG = f"py{sys.version_info.major}{sys.version_info.minor}"


def canonical(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def run(command: Sequence[str | Path], failure: str, environment: dict[str, str] | None = None) -> None:
    """Runs a program, and shows its output only if it fails."""
    result = subprocess.run(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    if result.returncode != 0:
        sys.exit(f"{result.stdout.decode(errors='replace').rstrip()}\n{failure}")


def has_usable_pip(python: Path) -> bool:
    check = f"import pip, sys; sys.exit(int(pip.__version__.split('.')[0]) < {MIN_PIP_VERSION})"
    return subprocess.call([str(python), "-c", check], stderr=subprocess.DEVNULL) == 0


def python_with_pip() -> Path:
    """Returns this interpreter if it has pip, and otherwise a virtual environment of it."""
    python = HOME / f"venv-{PYTHON_TAG}/bin/python"
    if python.exists():
        return python
    if has_usable_pip(Path(sys.executable)):
        return Path(sys.executable)
    run([sys.executable, "-m", "venv", python.parent.parent], "failed to create a virtualenv: install python3-venv")
    if not has_usable_pip(python):
        run([python, "-m", "pip", "install", "--quiet", f"pip>={MIN_PIP_VERSION}"], "failed to upgrade pip")
    return python


def pip(arguments: Sequence[str | Path], failure: str) -> None:
    environment = dict(os.environ, PIP_NO_INPUT="1", PIP_DISABLE_PIP_VERSION_CHECK="1", PIP_PROGRESS_BAR="off")
    # Without build isolation, setuptools would download the `setup_requires` itself.
    environment["PIP_USE_PEP517"] = "1"
    environment["PYTHONPATH"] = str(PIP_FILTER_DIR)
    run([python_with_pip(), "-m", "pip", *arguments], failure, environment)


def metadata_path(wheel: zipfile.ZipFile) -> str:
    return next(name for name in wheel.namelist() if re.fullmatch(r"[^/]+\.dist-info/METADATA", name))


def edit_requirements(metadata: str, provided: list[str]) -> str:
    """Removes the requirements on provided packages from a wheel's metadata, and the URLs of the others."""
    headers, separator, description = metadata.partition("\n\n")
    kept = []
    for header in re.split(r"\n(?![ \t])", headers):
        requirement = REQUIREMENT.fullmatch(header)
        if requirement:
            name, extras, url, rest = requirement.groups("")
            if canonical(name) in provided:
                continue
            if url:
                # Some build backends put no space between a URL and the marker.
                semicolon = ";" if url.endswith(";") else ""
                header = f"Requires-Dist: {name}{extras}{semicolon}{rest}"
        kept.append(header)
    return "\n".join(kept) + separator + description


def edit_wheel(path: Path, provided: list[str]) -> None:
    with zipfile.ZipFile(path) as wheel:
        name = metadata_path(wheel)
        original = wheel.read(name).decode(errors="surrogateescape").replace("\r\n", "\n")
        edited = edit_requirements(original, provided)
        if edited == original:
            return
        members = [(member, wheel.read(member)) for member in wheel.infolist()]
    metadata = edited.encode(errors="surrogateescape")
    digest = base64.urlsafe_b64encode(hashlib.sha256(metadata).digest()).rstrip(b"=").decode()
    record_entry = f"{name},sha256={digest},{len(metadata)}".encode()
    with zipfile.ZipFile(path, "w") as wheel:
        for member, content in members:
            if member.filename == name:
                content = metadata
            elif member.filename == name.replace("/METADATA", "/RECORD"):
                content = re.sub(rb"(?m)^" + re.escape(name.encode()) + rb",[^\r\n]*", record_entry, content)
            wheel.writestr(member, content)


def download(requirement: str, directory: Path, options: Sequence[str] = ()) -> Path:
    pip(["download", "--no-deps", "--dest", directory, *options, requirement], "failed to download the plugin")
    return next(directory.iterdir())


def unpack(archive: Path, directory: Path) -> None:
    if zipfile.is_zipfile(archive):
        with zipfile.ZipFile(archive) as files:
            for member in files.infolist():
                path = files.extract(member, directory)
                if member.external_attr >> 16 & 0o100:
                    os.chmod(path, 0o755)
    elif tarfile.is_tarfile(archive):
        with tarfile.open(archive) as tar:
            tar.extraction_filter = getattr(tarfile, "data_filter", None)
            tar.extractall(directory)
    else:
        sys.exit(f"{archive.name} is not a wheel, a zip file or a tar archive")


def project_dir(subdirectory: str | None) -> Path:
    root = SOURCE_DIR
    entries = [entry for entry in root.iterdir() if entry.name != "__MACOSX"]
    if len(entries) == 1 and entries[0].is_dir() and not (root / (subdirectory or "setup.py")).exists():
        root = entries[0]
    root = root / (subdirectory or "")
    if (root / "package.json").exists() and (root / "wheels").is_dir():
        sys.exit("the source is already a wagon: upload it with `cfy plugins upload`")
    if not (root / "setup.py").exists() and not (root / "pyproject.toml").exists():
        sys.exit("the source is not a Python package: it has no setup.py and no pyproject.toml")
    return root


def build_plugin_wheel(project: Path, directory: Path) -> Path:
    # Setuptools would pack the leftovers of an earlier build, including modules that have since been deleted.
    for leftover in project.glob("build/lib*"):
        shutil.rmtree(leftover)
    pip(["wheel", "--no-deps", "--wheel-dir", directory, project], "failed to build the plugin's own wheel")
    return next(directory.glob("*.whl"))


def declared_name(yaml_file: Path, package: str) -> str | None:
    """Returns the spelling of the package's name in a YAML file, or None if the file does not mention the package."""
    names = YAML_PACKAGE_NAME.findall(yaml_file.read_text(errors="replace"))
    return next((name for name in names if canonical(name) == canonical(package)), None)


def check_declared_version(yaml_files: list[Path], package: str, version: str) -> None:
    """Refuses YAML files that name only other versions, because blueprints would then run the code of those."""
    texts = [file.read_text(errors="replace") for file in yaml_files if declared_name(file, package)]
    declared = sorted({found for text in texts for found in YAML_PACKAGE_VERSION.findall(text)})
    if declared and version not in declared:
        sys.exit(
            f"{package} has the version {version}, but its YAML file has the package_version {', '.join(declared)}: "
            "correct that file, or name another one with --yaml"
        )


def find_yaml_files(root: Path, package: str) -> list[Path]:
    """Returns the plugin's YAML files. Below the root, only those that name the package count."""
    found = {}
    for location, subdirectories, names in os.walk(root):
        subdirectories[:] = [name for name in subdirectories if not name.startswith(".") and name != "build"]
        directory = Path(location)
        files = [directory / name for name in names if YAML_NAME.fullmatch(name)]
        if files and directory == root:
            return files
        if any(declared_name(file, package) for file in files):
            found[directory] = files
    top_depth = min((len(directory.parts) for directory in found), default=0)
    candidates = sorted(directory for directory in found if len(directory.parts) == top_depth)
    if len(candidates) > 1:
        listed = ", ".join(str(directory.relative_to(root)) for directory in candidates)
        sys.exit(f"several directories have a plugin.yaml ({listed}): name the right file with --yaml")
    return found[candidates[0]] if candidates else []


def yaml_files_of_sdist(name: str, version: str) -> list[Path]:
    """Searches the source distribution on the index, which often has files that the wheel lacks."""
    try:
        archive = download(f"{name}=={version}", HOME / "sdist", ["--no-binary", name])
    except SystemExit:
        return []
    unpack(archive, SOURCE_DIR)
    return find_yaml_files(project_dir(None), name)


def content_digest(wheel_path: Path, metadata: Message) -> str:
    """Hashes the code, the requirements and the YAML files, but nothing that depends on the time or the build tools."""
    with zipfile.ZipFile(wheel_path) as wheel:
        files = {name: wheel.read(name) for name in wheel.namelist() if ".dist-info/" not in name}
    files.update((f"/{file.name}", file.read_bytes()) for file in YAML_DIR.iterdir())
    hashes = {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}
    # Build tools differ in the spacing and the order within a requirement.
    lines = metadata.get_all("Requires-Dist", [])
    requirements = sorted(sorted(re.findall(r"[<>=!~]+|[\w*-]+", canonical(line))) for line in lines)
    return hashlib.sha256(json.dumps([hashes, requirements], sort_keys=True).encode()).hexdigest()[:32]


def prepare(request: dict[str, Any]) -> dict[str, str]:
    """Builds the plugin's own wheel, and finds its YAML files."""
    source = Path(request["path"]) if request["path"] else download(request["requirement"], HOME / "download")
    project = None
    if source.suffix == ".whl":
        PLUGIN_WHEEL_DIR.mkdir()
        wheel_path = Path(shutil.copy(source, PLUGIN_WHEEL_DIR))
    else:
        if source.is_dir():
            shutil.copytree(source, SOURCE_DIR, symlinks=True)
        else:
            unpack(source, SOURCE_DIR)
        project = project_dir(request["subdirectory"])
        wheel_path = build_plugin_wheel(project, PLUGIN_WHEEL_DIR)
    with zipfile.ZipFile(wheel_path) as wheel:
        metadata = email.message_from_bytes(wheel.read(metadata_path(wheel)))
        wheel.extractall(HOME / "installed")
    name, version = str(metadata["Name"]), str(metadata["Version"])
    if canonical(name) in request["provided"]:
        sys.exit(f"{name} is part of the base environment, and is not a plugin")

    yaml_files = [Path(path) for path in request["yaml_files"]]
    if not yaml_files and project:
        yaml_files = find_yaml_files(project, name)
    if not yaml_files:
        yaml_files = find_yaml_files(HOME / "installed", name)
    if not yaml_files and not project and request["is_from_index"]:
        yaml_files = yaml_files_of_sdist(name, version)
    if not yaml_files:
        sys.exit(f"{name} {version} contains no plugin.yaml: take it from its repository, and name it with --yaml")
    check_declared_version(yaml_files, name, version)
    YAML_DIR.mkdir()
    for file in yaml_files:
        shutil.copyfile(file, YAML_DIR / file.name)

    # Blueprints find a plugin by the exact spelling in its YAML file.
    spellings = [declared_name(file, name) for file in sorted(yaml_files)]
    name = next(filter(None, spellings), name)
    summary = {"name": name, "version": version, "digest": content_digest(wheel_path, metadata)}
    SUMMARY_FILE.write_text(json.dumps(dict(summary, project=project and str(project), python=PYTHON_TAG)))
    return summary


def collect(_request: dict[str, Any]) -> None:
    """Adds the wheels that this interpreter needs."""
    summary = json.loads(SUMMARY_FILE.read_text())
    wheel_path = next(PLUGIN_WHEEL_DIR.glob("*.whl"))
    if summary["project"] and summary["python"] != PYTHON_TAG and not wheel_path.name.endswith("-py3-none-any.whl"):
        wheel_path = build_plugin_wheel(Path(summary["project"]), HOME / f"plugin-wheel-{PYTHON_TAG}")
    pip(["wheel", "--wheel-dir", WHEELS_DIR, wheel_path], "failed to collect the plugin's dependencies")


def pack(request: dict[str, Any]) -> None:
    """Writes the wagon and the YAML files to the output directory."""
    summary = json.loads(SUMMARY_FILE.read_text())
    wheels = sorted(WHEELS_DIR.glob("*.whl"))
    for path in wheels:
        # A node installs the wagon offline, so no requirement may point outside of it.
        edit_wheel(path, request["provided"])
    is_pure = all(path.name.endswith("-any.whl") for path in wheels)
    supported_platform = "any" if is_pure else f"linux_{platform.machine()}"
    name, version, pythons = summary["name"], summary["version"], request["python_tags"]
    archive_name = f"{name.replace('-', '_')}-{version}-{'.'.join(pythons)}-none-{supported_platform}.wgn"
    package = {
        "archive_name": archive_name,
        "build_server_os_properties": dict.fromkeys(["distribution", "distribution_release", "distribution_version"]),
        "package_name": name,
        "package_version": version,
        "package_source": request["origin"] + request["digest_prefix"] + summary["digest"],
        "supported_platform": supported_platform,
        "supported_python_versions": pythons,
        "wheels": [path.name for path in wheels],
    }
    output = Path(request["output"])
    with zipfile.ZipFile(output / archive_name, "w") as wagon:
        wagon.writestr(f"{name}/package.json", json.dumps(package, indent=2))
        for path in wheels:
            wagon.write(path, f"{name}/wheels/{path.name}")
    for file in YAML_DIR.iterdir():
        shutil.copyfile(file, output / file.name)


def main() -> None:
    steps: dict[str, Callable[[dict[str, Any]], object]] = {"prepare": prepare, "collect": collect, "pack": pack}
    request = json.loads(Path(sys.argv[2]).read_text(encoding="utf-8"))
    os.environ["CONCLAVE_PROVIDED_PACKAGES"] = " ".join(request["provided"])
    try:
        result = steps[sys.argv[1]](request)
    except (OSError, EOFError, tarfile.TarError, zipfile.BadZipFile) as error:
        sys.exit(f"failed to read or write the plugin's files: {error}")
    print(json.dumps(result))


if __name__ == "__main__":
    main()
