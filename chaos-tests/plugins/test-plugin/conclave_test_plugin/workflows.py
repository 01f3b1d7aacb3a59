"""A workflow that drives its own graph, and others that end in other ways."""

import time

from cloudify.decorators import operation, workflow
from cloudify.plugins import lifecycle
from cloudify.workflows import ctx as workflow_ctx
from cloudify.workflows.tasks_graph import make_or_get_graph

OPERATION = "conclave.tests.step"


@make_or_get_graph
def _steps(ctx, steps, seconds):
    """One after another on each instance, the instances side by side."""
    graph = ctx.graph_mode()
    for instance in ctx.node_instances:
        sequence = graph.subgraph("steps of " + instance.id).sequence()
        for number in range(steps):
            sequence.add(
                instance.send_event("step %d" % number),
                instance.execute_operation(OPERATION, kwargs={"number": number, "seconds": seconds}),
            )
    return graph


@workflow(resumable=True)
def steps(ctx, steps, seconds, **_):
    """Its stored graph is what it goes on with when its manager is gone."""
    ctx.logger.info("%d steps", steps)
    ctx.logger.info("resume is %s", ctx.resume)
    _steps(ctx, steps, seconds, name="steps").execute()


@operation(resumable=True)
def step(ctx, number, seconds, **_):
    """Counts how often each step was done. One that goes on after a failover looks whether its effect is there."""
    time.sleep(seconds)
    properties = ctx.instance.runtime_properties
    if ctx.resume and properties.get("last") == ctx.task_id:
        return
    done = dict(properties.get("done") or {})
    done[str(number)] = done.get(str(number), 0) + 1
    properties["done"], properties["last"] = done, ctx.task_id


@workflow(resumable=True)
def install_and_greet(ctx, **_):
    """The built-in lifecycle called by code, then an operation without a graph."""
    lifecycle.install_node_instances(graph=ctx.graph_mode(), node_instances=set(ctx.node_instances))
    workflow_ctx.refresh_node_instances()
    ctx.logger.info("installed %s", sorted(instance.state for instance in ctx.node_instances))


@workflow
def one_by_one(ctx, **_):
    """Without a graph: each operation is waited for."""
    for instance in ctx.node_instances:
        instance.execute_operation(OPERATION, kwargs={"number": 0, "seconds": 0}).get()


@workflow
def scales(ctx, instances, keeps, **_):
    """By code: what comes is installed, and then stays or goes."""
    modification = ctx.deployment.start_modification({"walker": {"instances": instances}})
    added = {instance for instance in modification.added.node_instances if instance.modification == "added"}
    lifecycle.install_node_instances(graph=ctx.graph_mode(), node_instances=added)
    assert [started.id for started in ctx.deployment.list_started_modifications()] == [modification.id]
    if keeps:
        modification.finish()
    else:
        modification.rollback()


@workflow
def fails(ctx, **_):
    """With an error of its own."""
    raise ValueError("%s has to fail" % ctx.workflow_id)
