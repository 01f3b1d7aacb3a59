"""The checks inside the virtual machine. `guest.py prepare` runs before the first boot, and `guest.py` at each boot."""

import json
import os
import re
import subprocess
import sys
import traceback
from pathlib import Path

from guest_client import ADDRESS, Client, shell, wait_for

STATE = Path("/srv/state.json")
# A tmpfs, in which each start of a waiting operation appends the ID of its shell.
SIGNALS = Path("/srv/signals")
WAITING = ("shell", "python")
TENANT_MEGABYTES = 300
UNIT = """[Service]
ExecStart=python3 -u /srv/guest.py
StandardOutput=tty
TTYPath=/dev/ttyS0
[Install]
WantedBy=multi-user.target
"""


def report(text):
    print(f"\nguest: {text}", flush=True)


def save_state(**changes):
    with STATE.open("r+") as file:
        state = {**json.load(file), **changes}
        file.seek(0)
        json.dump(state, file)
        file.truncate()
        file.flush()
        os.fsync(file.fileno())


def waiting_script(name):
    return f"echo $$ >> {SIGNALS}/{name}; until [ -e {SIGNALS}/go ]; do sleep 1; done"


def create_deployments(client):
    client.deploy("shell", "run.sh", {"run.sh": f"#!/bin/sh\n{waiting_script('shell')}\n"})
    python = f"import subprocess\nsubprocess.run({waiting_script('python')!r}, shell=True, check=True)\n"
    client.deploy("python", "run.py", {"run.py": f"from cloudify import ctx\n{python}"})
    greedy = f"from cloudify import ctx\nkept = b'x' * ({2 * TENANT_MEGABYTES} << 20)\n"
    client.deploy("greedy", "run.py", {"run.py": greedy})
    client.upload_plugin("late", "def run(**_):\n    return 'ran'\n")
    client.deploy("plugin", "late.late.run", {}, imports=["plugin:late"])


def prepare():
    shell("dpkg --install /srv/conclave.deb")
    shell("systemctl disable postgresql rabbitmq-server epmd.socket epmd influxdb")
    config = {"node": {"name": "node1", "address": ADDRESS}, "data_dir": "/var/lib/conclave", "timeout_scale": 10}
    config["operations"] = {"tenant_memory": TENANT_MEGABYTES}
    # RabbitMQ is too slow under emulation.
    config["testing"] = {"database_only": True}
    Path("/etc/conclave/node.yaml").write_text(json.dumps(config))
    password = re.search(r"password (\S+)", shell("conclave cluster init"))[1]
    STATE.write_text(json.dumps({"password": password, "boots": 0}))
    with open("/srv/prepare.log", "w") as log:
        manager = subprocess.Popen(["conclave", "manager"], stdout=log, stderr=log)
    client = Client(password)
    client.wait_until_healthy()
    create_deployments(client)
    # This builds the base environment.
    client.finish(client.start("greedy"))
    manager.terminate()
    assert manager.wait() == 0
    SIGNALS.mkdir()
    Path("/etc/fstab").write_text(f"tmpfs {SIGNALS} tmpfs mode=0777 0 0\n")
    Path("/etc/systemd/system/guest.service").write_text(UNIT)
    shell("systemctl enable conclave guest; systemctl mask serial-getty@ttyS0")


def starts(name):
    path = SIGNALS / name
    return path.read_text().split() if path.exists() else []


def wait_for_starts():
    wait_for("the start of the operations", lambda: all(starts(name) for name in WAITING))


def start_waiting(client):
    for path in SIGNALS.iterdir():
        path.unlink()
    executions = [client.start(name) for name in WAITING]
    wait_for_starts()
    return executions


def finish_waiting(client, executions):
    """Lets the operations end, and checks that each has started once since the boot."""
    (SIGNALS / "go").touch()
    for execution in executions:
        client.succeed(execution)
    assert [len(starts(name)) for name in WAITING] == [1, 1]


def assert_limited():
    for name in WAITING:
        membership = Path(f"/proc/{starts(name)[0]}/cgroup").read_text().strip()
        assert membership.startswith("0::/system.slice/conclave.service/conclave-tenants"), membership
        group = Path("/sys/fs/cgroup" + membership.removeprefix("0::"))
        assert int((group / "memory.max").read_text()) == TENANT_MEGABYTES << 20
        assert int((group / "memory.swap.max").read_text()) == 0


def main_process():
    return shell("systemctl show --property MainPID --value conclave")


def check_limits_and_reboot(client, _state):
    executor = client.status()["nodes"][0]["report"]["parts"]["executor"]
    assert not executor["details"].get("missing_protections"), executor
    executions = start_waiting(client)
    assert_limited()
    error = client.finish(client.start("greedy"))["error"]
    assert "ran out of memory" in error, error
    report("the tenant's limits hold inside the unit, and an error names them")

    for command in ("systemctl restart conclave", "kill -KILL $(systemctl show --property MainPID --value conclave)"):
        former = main_process()
        shell(command)
        wait_for("a new manager", lambda former=former: main_process() not in ("0", former))
        client.wait_until_healthy()
        assert_limited()
    finish_waiting(client, executions)
    report("a restart and a crash of the manager repeat no operation")
    save_state(executions=start_waiting(client))
    shell("systemctl reboot")


def check_reboot_and_cut_power(client, state):
    finish_waiting(client, state["executions"])
    report("operations without retries survive a reboot")
    save_state(executions=start_waiting(client))
    client.succeed(client.start("plugin"))
    client.send("PUT", "/secrets/last-write", {"value": "kept"})
    report("cut the power")


def check_power_cut_and_removal(client, state):
    assert client.send("GET", "/secrets/last-write")["value"] == "kept"
    client.succeed(client.start("plugin"))
    finish_waiting(client, state["executions"])
    report("the last write, a new plugin and running operations survive a power cut")
    start_waiting(client)
    shell("dpkg --remove conclave")
    events = Path("/sys/fs/cgroup/system.slice/conclave.service/cgroup.events")
    wait_for("the exit of all processes", lambda: not events.exists() or "populated 0" in events.read_text())
    report("removing the package leaves no process")
    report("finished")


def run_checks():
    state = json.loads(STATE.read_text())
    save_state(boots=state["boots"] + 1)
    client = Client(state["password"])
    client.wait_until_healthy()
    checks = [check_limits_and_reboot, check_reboot_and_cut_power, check_power_cut_and_removal]
    checks[state["boots"]](client, state)


if sys.argv[1:2] == ["prepare"]:
    prepare()
else:
    try:
        run_checks()
    except Exception:
        traceback.print_exc(file=sys.stdout)
        print(shell("journalctl --boot --unit conclave --no-pager --lines 60; conclave status || true"))
        report("FAILED")
        raise
