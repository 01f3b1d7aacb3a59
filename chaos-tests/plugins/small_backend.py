"""A build backend without dependencies, for the packages of tests/cluster/api/plugin_builds.rs.

It packs the directory `src`, with the metadata in the file `METADATA`. If there is a `hook.py`, it runs that first.
"""

import email
import runpy
import zipfile
from pathlib import Path


def build_wheel(wheel_directory, config_settings=None, metadata_directory=None):
    if Path("hook.py").exists():
        runpy.run_path("hook.py")
    metadata = Path("METADATA").read_text()
    fields = email.message_from_string(metadata)
    stem = f"{fields['Name'].replace('-', '_')}-{fields['Version']}"
    name = f"{stem}-py3-none-any.whl"
    with zipfile.ZipFile(Path(wheel_directory, name), "w") as wheel:
        for file in Path("src").rglob("*.*"):
            wheel.writestr(str(file.relative_to("src")), file.read_bytes())
        wheel.writestr(f"{stem}.dist-info/METADATA", metadata)
        wheel.writestr(f"{stem}.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{stem}.dist-info/RECORD", "")
    return name
