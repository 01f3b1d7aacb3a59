"""Runs cfy commands without paying for the import of cfy's dependencies each time.

Each input line is a JSON object with `home` and `arguments`. The unmodified cfy runs in a forked process, and one
output line reports its exit status and output as JSON.
"""

import gc
import importlib
import json
import os
import pkgutil
import sys
import tempfile
import traceback
from typing import NoReturn
from unittest import mock


def preload() -> None:
    """Imports everything that cfy uses. Its own modules read the profile on import, so they are unloaded again."""
    with tempfile.TemporaryDirectory() as home, mock.patch.dict(os.environ, HOME=home, CFY_WORKDIR=home):
        importlib.import_module("cloudify_cli.main")
        commands = importlib.import_module("cloudify_cli.commands")
        for command in pkgutil.iter_modules(commands.__path__):
            importlib.import_module(f"cloudify_cli.commands.{command.name}")
    for name in [name for name in sys.modules if name.startswith("cloudify_cli")]:
        del sys.modules[name]
    # A garbage collection in a forked process would otherwise copy the memory of all these modules.
    gc.freeze()


def run_in_child(home: str, arguments: list[str], stdout: int, stderr: int) -> NoReturn:
    status = 1
    try:
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(stdout, 1)
        os.dup2(stderr, 2)
        os.environ.update(HOME=home, CFY_WORKDIR=home)
        os.chdir(home)
        sys.argv = ["cfy", *arguments]
        status = int(bool(importlib.import_module("cloudify_cli.main")._cfy()))
    except SystemExit as exit_request:
        status = int(bool(exit_request.code))
    except BaseException as error:
        # cfy reports errors through this hook.
        sys.excepthook(type(error), error, error.__traceback__)
    finally:
        try:
            sys.stdout.flush()
            sys.stderr.flush()
        except OSError:
            traceback.print_exc()
        os._exit(status)


def main() -> None:
    preload()
    for line in sys.stdin:
        request = json.loads(line)
        with tempfile.TemporaryFile() as stdout, tempfile.TemporaryFile() as stderr:
            child = os.fork()
            if child == 0:
                run_in_child(request["home"], request["arguments"], stdout.fileno(), stderr.fileno())
            _, status = os.waitpid(child, 0)
            stdout.seek(0)
            stderr.seek(0)
            output = (stdout.read() + stderr.read()).decode(errors="replace")
        print(json.dumps({"success": status == 0, "output": output}), flush=True)


if __name__ == "__main__":
    main()
