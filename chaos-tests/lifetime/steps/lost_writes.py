"""Actions in which the cluster goes back in time, and the operator gives up the later data."""

import math
import time

from .. import members
from ..checks import finish_work
from ..lab.node import DATA_DIR
from ..lab.system import shell
from ..recovery_points import prune_and_restore
from ..remedies import release_lost_writes, release_quarantine
from ..report import Violation
from ..waiting import poll
from .disasters import shut_down, wait_until_caught_up, without_users, write_unneeded_data
from .registry import Context, Database, action


def wait_for_cause(step: Context, code: str) -> None:
    if not poll(lambda: (status := step.cluster.status()) and code in status.codes, timeout=180):
        raise Violation("status", f"the status does not report `{code}`: {step.cluster.last_status}")


@action("database lost-writes release", "files quarantine release", excludes_faults=True, database=Database.MANAGED)
def revert_beside_a_lagging_node(step: Context) -> None:
    """A reverted node and a lagging one continue without the third, which must keep the writes that they lack."""
    cluster = step.cluster
    finish_work(step.world)
    members.resize(cluster, 3)
    with without_users(step):
        reverted = step.node
        lagging, witness = step.random.sample(step.others(), 2)
        wait_until_caught_up(step, cluster.members)
        cluster.target.valid_since = math.inf
        lagging.stop()
        image = reverted.take_image()
        write_unneeded_data(step, witness)
        # A node cannot tell whether its last two seconds of writes were acknowledged.
        time.sleep(10)
        witness.cut_power()
        reverted.revert_to(image)
        lagging.start()
        cluster.wait_until_serving(reverted)
        witness.power_on()
        wait_for_cause(step, "database_writes_lost")
        # The node copies the primary before it sets its own database aside.
        if not poll(lambda: release_lost_writes(cluster, witness), timeout=180):
            raise Violation("durability", f"{witness.name} has not kept the lost writes")
        wait_for_cause(step, "raft_entries_lost")
        if not poll(lambda: release_quarantine(cluster, witness), timeout=60):
            raise Violation("durability", f"{witness.name} has not kept the lost blueprint")
        witness.shell(f"rm -r {DATA_DIR}/raft.lost-*")
    prune_and_restore(step.world)


@action("database accept", excludes_faults=True, database=Database.EXTERNAL)
def accept_earlier_database(step: Context) -> None:
    """The provider restores an earlier state of the external database."""
    cluster = step.cluster
    database = step.world.external_database
    assert database

    def while_stopped(script: str) -> None:
        shut_down(step)
        database.power_off()
        shell(f"cd {database.directory}; {script}")
        database.power_on()
        for node in cluster.members:
            node.start()

    with without_users(step):
        while_stopped("cp -a data earlier")
        write_unneeded_data(step, step.node)
        # The leader renews the database's token within five seconds.
        time.sleep(10)
        while_stopped("rm -r data; mv earlier data")
        wait_for_cause(step, "database_went_back")
        step.run("database accept --confirm")
        for node in cluster.members:
            release_quarantine(cluster, node)
