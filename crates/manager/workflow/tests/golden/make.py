"""Runs the built-in workflows of cloudify-common without a manager, and writes down what becomes of each node instance: make.py TYPES OUTPUT.

What happens side by side has no order of its own. So the states of an instance and what is said about it are kept apart, relationship
operations that follow each other are sorted, and one instance comes before another one only where it does in every run.
"""

import itertools
import json
import multiprocessing
import os
import shutil
import sys
import tempfile

from cloudify import logs
from cloudify.workflows import local

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path.insert(0, HERE)

import golden_operations  # noqa: E402

RUNS = 5
# The library refuses hosts with agents where there is no manager; their operations do nothing here.
local._validate_node = lambda node: None
LIFECYCLE = 'cloudify.interfaces.lifecycle.'
# Workflow, parameters, states that instances have before, operations that fail so many times.
SCENARIOS = [
    ('install', {}, {}, {}),
    ('install', {}, {'vm': 'started', 'well': 'created', 'bed': 'configuring'}, {}),
    ('install', {'node_ids': ['well']}, {'vm': 'started', 'bed': 'started', 'fence': 'started'}, {}),
    ('uninstall', {}, 'started', {}),
    ('uninstall', {}, {'vm': 'created', 'well': 'configured', 'bed': 'stopped'}, {}),
    ('uninstall', {'ignore_failure': True}, 'started', {'bed:' + LIFECYCLE + 'stop': 1}),
    ('reinstall', {'node_ids': ['bed']}, 'started', {}),
    ('heal', {'node_instance_id': 'well', 'force_reinstall': True}, 'started', {}),
    ('start', {}, 'started', {}),
    ('stop', {}, 'started', {}),
    ('restart', {}, 'started', {}),
    ('pull', {}, 'started', {}),
    ('execute_operation', {'operation': LIFECYCLE + 'create', 'run_by_dependency_order': True}, 'started', {}),
    ('check_status', {}, 'started', {}),
    ('check_drift', {}, 'started', {}),
    ('validate_agents', {}, 'started', {}),
    ('install_new_agents', {'install_methods': ['remote']}, 'started', {}),
    ('rollback', {}, {'vm': 'started', 'well': 'configuring', 'bed': 'starting', 'fence': 'creating'}, {}),
]


class AllButOurs(list):
    """Modules whose absence does not matter: no operation of theirs is run."""

    def __contains__(self, module):
        return module != 'golden_operations'


class Recorder(object):
    def __init__(self, names):
        self.names = names
        self.trace = []

    def event(self, event, **_):
        context, kind = event['context'], event['event_type']
        instance = context.get('node_id') or context.get('source_id')
        if kind == 'workflow_node_event':
            self.trace.append((self.names[instance], 'said', event['message']['text']))
        elif kind == 'task_started' and instance:
            operation = context['operation']
            if context.get('source_id'):
                ends = (self.names[context['source_id']], self.names[context['target_id']])
                instance = context['source_id']
                operation += ' ({0} -> {1})'.format(*ends)
            self.trace.append((self.names[instance], 'said', operation))

    def state(self, instance, state):
        self.trace.append((self.names[instance], 'states', state))


def sorted_runs(said):
    """Sorts calls of a relationship operation that follow each other."""
    def group(item):
        place, text = item
        return text.split(' (')[0] if ' -> ' in text else place
    groups = itertools.groupby(enumerate(said), key=group)
    return [text for _, items in groups for text in sorted(text for _, text in items)]


def run(folder, scenario):
    workflow, parameters, before, fails = scenario
    env = local.init_env(os.path.join(folder, 'blueprint.yaml'), ignored_modules=AllButOurs([True]))
    names = {instance['id']: instance['node_id'] for instance in env.storage.get_node_instances()}
    ids = {name: instance for instance, name in names.items()}
    for name, instance in ids.items():
        state = before if isinstance(before, str) else before.get(name, 'uninitialized')
        env.storage.update_node_instance(instance, state=state, force=True, version=None)
    recorder = Recorder(names)
    update = env.storage.update_node_instance

    def record(node_instance_id, *args, **kwargs):
        if kwargs.get('state'):
            recorder.state(node_instance_id, kwargs['state'])
        return update(node_instance_id, *args, **kwargs)

    env.storage.update_node_instance = record
    logs.stdout_event_out, logs.stdout_log_out = recorder.event, lambda *_, **__: None
    golden_operations.failures = dict(fails)
    given = dict(parameters)
    if 'node_instance_id' in given:
        given['node_instance_id'] = ids[given['node_instance_id']]
    try:
        env.execute(workflow, parameters=given, task_retries=0, task_retry_interval=0)
    except Exception as error:
        recorder.trace.append((None, 'error', str(error)))
    return env, recorder.trace


def order(trace, related):
    """Pairs of related instances of which the first has ended before the second one begins."""
    places = {}
    for place, (name, _, _) in enumerate(trace):
        places.setdefault(name, []).append(place)
    pairs = [pair for ends in related for pair in (ends, ends[::-1])]
    return {(one, other) for one, other in pairs
            if one in places and other in places and max(places[one]) < min(places[other])}


def traced(folder, scenario):
    """The nodes, and what becomes of their instances."""
    runs = [run(folder, scenario) for _ in range(RUNS)]
    env, trace = runs[0]
    nodes = env.storage.get_nodes()
    related = [(node['id'], relation['target_id']) for node in nodes for relation in node['relationships']]
    instances = {}
    for name, kind, text in trace:
        if name is None:
            raise RuntimeError('{0}: {1}'.format(scenario[0], text))
        instances.setdefault(name, {'states': [], 'said': []})[kind].append(text)
    for instance in instances.values():
        instance['said'] = sorted_runs(instance['said'])
    workflow, parameters, before, fails = scenario
    declared = env.plan['workflows'][workflow]
    merged = {name: value.get('default') for name, value in declared['parameters'].items()}
    merged.update(parameters)
    return rows(nodes), {
        'workflow': workflow, 'function': declared['operation'], 'parameters': merged, 'before': before, 'fails': fails,
        'instances': instances, 'order': sorted(set.intersection(*(order(trace, related) for _, trace in runs))),
    }


def rows(nodes):
    """Nodes as a manager shows them, with the operations that run something."""
    def called(operations):
        return {name: {key: operation[key] for key in ('plugin', 'operation', 'executor', 'inputs')}
                for name, operation in operations.items() if operation['operation'].startswith('golden') and '.' in name}
    return [{
        'id': node['id'], 'host_id': node.get('host_id'), 'type_hierarchy': node['type_hierarchy'], 'operations': called(node['operations']),
        'properties': {'agent_config': node['properties'].get('agent_config')},
        'relationships': [{
            'type': relation['type'], 'type_hierarchy': relation['type_hierarchy'], 'target_id': relation['target_id'],
            'properties': relation['properties'], 'source_operations': called(relation['source_operations']),
            'target_operations': called(relation['target_operations']),
        } for relation in node['relationships']],
    } for node in nodes]


def main(types, output):
    folder = tempfile.mkdtemp()
    shutil.copy(os.path.join(HERE, 'blueprint.yaml'), folder)
    with open(types) as source, open(os.path.join(folder, 'types.yaml'), 'w') as copy:
        copy.write(source.read().replace('cloudify_dsl_1_4', 'cloudify_dsl_1_5'))
    # They wait most of the time.
    with multiprocessing.Pool(len(SCENARIOS)) as pool:
        results = pool.starmap(traced, [(folder, scenario) for scenario in SCENARIOS])
    shutil.rmtree(folder)
    with open(output, 'w') as file:
        json.dump({'nodes': results[0][0], 'traces': [trace for _, trace in results]}, file, indent=1, sort_keys=True)
        file.write('\n')


if __name__ == '__main__':
    main(*sys.argv[1:])
