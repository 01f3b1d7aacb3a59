"""Operations that leave something: in the record, on both ends of a relationship, in logs, or running."""

import os
import signal
import subprocess

from cloudify import ctx
from cloudify.manager import get_rest_client
from cloudify_rest_client.exceptions import CloudifyClientError


def merges(**_):
    """Another client changes the same key before the update, which is refused until a handler merges the two."""
    instance = ctx.instance
    instance.runtime_properties['mine'] = 1
    client = get_rest_client()
    seen = client.node_instances.get(instance.id)
    theirs = dict(seen.runtime_properties, mine=0, theirs=2)
    client.node_instances.update(seen.id, state=seen.state, runtime_properties=theirs, version=seen.version)
    try:
        instance.update()
    except CloudifyClientError as error:
        refusal = error.error_code
    instance.update(on_conflict=lambda mine, latest: dict(latest, **mine))
    instance.runtime_properties['refusal'] = refusal


def joins(**_):
    """Changes both ends. Who joins at the same time as others is refused, and tried again."""
    ctx.source.instance.runtime_properties['joined'] = ctx.target.node.name
    members = ctx.target.instance.runtime_properties.get('members', [])
    ctx.target.instance.runtime_properties['members'] = sorted(members + [ctx.source.instance.id])


def is_joined(**_):
    """The same operation at the relationship's other end."""
    ctx.target.instance.runtime_properties['end'] = ctx.operation.relationship


def reads(secret, **_):
    """What others offer, and what the manager keeps for it."""
    properties = ctx.instance.runtime_properties
    properties['offered'] = ctx.capabilities['offer']
    properties['same'] = get_rest_client().secrets.get('garden-gate').value == secret
    properties['length'] = len(secret)


def offers(**_):
    ctx.instance.runtime_properties['offer'] = 'apples'


def writes(**_):
    """Lines of every level, and one for the log file alone."""
    for level in ('debug', 'info', 'warning', 'error'):
        getattr(ctx.logger, level)('a line of level %s', level)
    ctx.send_event('an event of its own')
    print('a line for the file')


def serves(beats, **_):
    """Leaves a service running, with its output attached."""
    service = subprocess.Popen(['sh', '-c', 'while sleep 0.1; do echo beat; echo beat >> "$0"; done', beats])
    ctx.instance.runtime_properties['pid'] = service.pid


def ends(**_):
    os.kill(ctx.instance.runtime_properties.pop('pid'), signal.SIGTERM)
