"""Restores snapshots in both formats of Cloudify's managers: cloudify_snapshots.py CLUSTER.

Two are made here of what the cluster has: a plugin, and an installed deployment `bed` of the blueprint `bed`.
"""
import base64
import hashlib
import hmac
import io
import json
import pathlib
import pickle
import subprocess
import sys
import tarfile
import tempfile
import time
import uuid
import zipfile

from cloudify_nodes import Nodes, refused
from cloudify_rest_client.exceptions import CloudifyClientError
from cryptography.fernet import Fernet

cluster = json.loads(sys.argv[1])
admin = Nodes(cluster, username=cluster['username'], password=cluster['password']).next
work = tempfile.TemporaryDirectory()
THEN, RUN, GROUP_RUN = '2021-03-04 05:06:07.089', str(uuid.uuid4()), str(uuid.uuid4())
TEXT = 'a\tb\\n\nü'
RULES = [{'key': 'soil', 'values': ['clay'], 'operator': 'any_of', 'type': 'label'}]
ROLES = {'2': 'manager', '5': 'viewer', '6': 'default'}
SCHEDULE = {'id': 'daily', 'workflow_id': 'restart', 'since': THEN, 'rule': {'recurrence': '1 day'}, 'slip': 0, 'stop_on_fail': False, 'enabled': True}


def path():
    return f'{work.name}/{uuid.uuid4()}.zip'


def zipped(files):
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, 'w') as archive:
        for name, content in files.items():
            archive.writestr(name, content if isinstance(content, (str, bytes)) else json.dumps(content))
    return packed.getvalue()


def ends(execution, status='terminated'):
    deadline = time.time() + 120
    while not execution.get('ended_at'):
        assert time.time() < deadline, execution
        time.sleep(0.1)
        try:
            execution = admin.executions.get(execution.id)
        except CloudifyClientError as error:
            assert error.status_code == 503, error
    assert execution.status == status, execution
    return ' '.join(event['message'] for event in admin.events.list(execution_id=execution.id))


def restore(content, status='terminated'):
    file, name = pathlib.Path(path()), f's{uuid.uuid4()}'
    file.write_bytes(content)
    admin.snapshots.upload(str(file), name)
    return ends(admin.snapshots.restore(name, force=True), status)


def pick(item, names):
    return {name: item[name] for name in names.split()}


blueprint = pick(admin.blueprints.get('bed'), 'id plan main_file_name')
deployment = pick(admin.deployments.get('bed'), 'id inputs outputs workflows groups scaling_groups')
node = {name: value for name, value in admin.nodes.list()[0].items() if name not in ('deployment_id', 'tenant_name', 'created_by')}
instance = pick(admin.node_instances.list()[0], 'id state runtime_properties relationships')
plugin = admin.plugins.list()[0]
plugin_files = {plugin.archive_name: pathlib.Path(admin.plugins.download(plugin.id, path())).read_bytes(),
                'plugin.yaml': pathlib.Path(admin.plugins.download_yaml(plugin.id, path())).read_bytes()}
archive = pathlib.Path(admin.blueprints.download('bed', path())).read_bytes()


def as_tables(change=lambda dump: dump, roles=ROLES):
    def cell(value):
        if isinstance(value, (dict, list)):
            value = '\\x' + pickle.dumps(json.loads(json.dumps(value)), 2).hex()
        return '\\N' if value is None else str(value).translate({9: '\\t', 10: '\\n', 92: '\\\\'})

    key, own = Fernet.generate_key(), {'_storage_id': 7, '_tenant_id': 0, '_creator_id': 5, 'created_at': THEN}
    signed = base64.b64encode(hmac.digest(b'pepper', b'of-old', 'sha512'))
    hashed = base64.b64encode(hashlib.pbkdf2_hmac('sha256', signed, b'sal', 29000), b'./').decode().rstrip('=')
    line = {'_execution_fk': 7, 'timestamp': THEN, 'message': TEXT, 'node_id': instance['id']}
    rows = [
        ('node_instances', {**instance, '_storage_id': 7, '_node_fk': 7}),
        ('tenants', {'id': 0, 'name': 'default_tenant'}), ('tenants', {'id': 1, 'name': 'garden'}),
        ('users', {'id': 0, 'username': 'admin', 'password': 'other'}),
        ('users', {'id': 5, 'username': 'ada', 'active': 't', 'password': f'$pbkdf2-sha256$29000$c2Fs${hashed}'}),
        ('users_roles', {'user_id': 5, 'role_id': 6}), ('users_tenants', {'user_id': 5, 'tenant_id': 0, 'role_id': 5}),
        ('groups', {'id': 2, 'name': 'diggers'}), ('users_groups', {'user_id': 5, 'group_id': 2}), ('groups_tenants', {'group_id': 2, 'tenant_id': 1, 'role_id': 2}),
        ('secrets', {**own, 'id': 'gate', 'value': Fernet(key).encrypt(TEXT.encode()).decode(), 'private_resource': 't'}),
        ('sites', {**own, 'id': 'park', 'name': 'park', 'latitude': 1.5, 'longitude': 2.5}),
        ('plugins', {**own, **pick(plugin, 'id package_name package_version archive_name wheels')}),
        ('blueprints', {**own, **blueprint, 'plan': None, 'plan_p': blueprint['plan']}),
        ('deployments', {**own, **deployment, 'workflows': json.dumps({w['name']: w for w in deployment['workflows']}), '_blueprint_fk': 7, '_site_fk': 7}),
        ('deployments_labels', {'id': 1, 'key': 'soil', 'value': 'clay', 'created_at': THEN, '_labeled_model_fk': 7, '_creator_id': 5}),
        ('deployments_filters', {**own, 'id': 'heavy', 'value': json.dumps(RULES)}),
        ('deployment_groups', {**own, 'id': 'beds'}), ('deployment_groups_deployments', {'deployment_group_id': 7, 'deployment_id': 7}),
        ('nodes', {**own, **node, '_deployment_fk': 7}), ('execution_schedules', {**own, **SCHEDULE, '_deployment_fk': 7}),
        ('executions', {**own, 'id': RUN, 'workflow_id': 'uninstall', 'status': 'queued', '_deployment_fk': 7}),
        ('execution_groups', {**own, 'id': GROUP_RUN, 'workflow_id': 'uninstall', 'concurrency': 5, '_deployment_group_fk': 7}),
        ('execution_groups_executions', {'execution_group_id': 7, 'execution_id': 7}),
        ('logs', {**line, 'level': 'info'}), ('agents', {'id': 'old'}),
    ]
    dump = ''.join('COPY public.%s (%s) FROM stdin;\n%s\n\\.\n' % (table, ', '.join(row), '\t'.join(map(cell, row.values()))) for table, row in rows)
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        files = {f'blueprints/default_tenant/bed/{file.name.split("/")[-1]}': tar.extractfile(file).read() for file in tar if file.isfile()}
    return zipped({
        'metadata.json': {'snapshot_version': '6.4.0'}, 'rest-security.conf': {'hash_salt': 'pepper', 'encryption_key': key.decode()},
        'migration.json': {'roles': roles},
        'pg_data': change(dump) + 'DROP TABLE users;\n', 'uploaded-blueprints/default_tenant/bed/bed.tar.gz': archive, 'deployments/default_tenant/bed/state': TEXT,
        **files, **{f'plugins/{plugin.id}/{name}': content for name, content in plugin_files.items()}})


def as_objects(*more):
    own, here = {'created_by': 'ada', 'created_at': THEN}, 'tenants/default_tenant'
    roles = {'direct': {'default_tenant': 'viewer'}, 'groups': {'garden': {'manager': ['diggers']}}}
    batches = [
        ('tenants', {'name': 'garden'}), ('user_groups', {'name': 'diggers', 'role': 'default', 'tenants': {'garden': 'manager'}}),
        ('users', {'username': 'ada', 'role': 'default', 'tenant_roles': roles, 'password_hash': 'salted'}),
        ('secrets', {'key': 'gate', 'value': TEXT, 'visibility': 'private', 'creator': 'ada'}), ('sites', {'name': 'park', 'location': '1.5, 2.5'}),
        ('plugins', {'id': plugin.id}), ('blueprints', blueprint),
        ('deployments', {**deployment, 'blueprint_id': 'bed', 'labels': [{**own, 'key': 'soil', 'value': 'clay'}]}),
        ('deployments_filters', {'id': 'heavy', 'value': RULES}), ('deployment_groups', {'id': 'beds', 'deployment_ids': ['bed']}),
        ('nodes', node), ('node_instances', {**instance, 'node_id': 'bed', 'state': 'creating'}), ('node_instances', {**instance, 'node_id': 'bed'}),
        ('execution_schedules', {**SCHEDULE, 'deployment_id': 'bed'}), ('executions', {'id': RUN, 'workflow_id': 'uninstall', 'status': 'queued', 'deployment_id': 'bed'}),
        ('execution_groups', {'id': GROUP_RUN, 'workflow_id': 'uninstall', 'concurrency': 5, 'deployment_group_id': 'beds', 'execution_ids': [RUN]}),
        ('events', {'type': 'cloudify_log', 'level': 'info', 'timestamp': THEN, 'message': TEXT, 'node_instance_id': instance['id']}), ('agents', {'id': 'old'}),
        *more,
    ]
    return zipped({
        'metadata.json': {'snapshot_version': '7.0.5'}, f'{here}/blueprints/bed.tar.gz': archive, f'{here}/plugins/{plugin.id}.zip': zipped(plugin_files),
        f'{here}/deployments/bed.b64zip': base64.b64encode(zipped({'state': TEXT})),
        **{f'{"mgmt" if number < 3 else here}/{number:08}.json': {'type': kind, 'source_id': RUN if kind == 'events' else 'bed', 'items': [{**own, **item}]}
           for number, (kind, item) in enumerate(batches)}})


def check():
    ada = admin.users.get('ada', _get_data=True)
    assert (ada.role, {name: held['roles'] for name, held in ada['tenants'].items()}) == ('default', {'default_tenant': ['viewer'], 'garden': ['manager']}), ada
    assert pick(admin.secrets.get('gate'), 'value visibility created_by') == {'value': TEXT, 'visibility': 'private', 'created_by': 'ada'}
    assert admin.sites.get('park').location == '1.5, 2.5'
    assert [(one.id, one['created_at']) for one in admin.deployments.list(filter_id='heavy', _group_id='beds')] == [('bed', '2021-03-04T05:06:07.089Z')]
    assert pick(admin.node_instances.get(instance['id']), ' '.join(instance)) == instance
    assert admin.executions.get(RUN).status == 'cancelled' and admin.execution_groups.get(GROUP_RUN).execution_ids == [RUN]
    assert [(line['message'], line['node_name']) for line in admin.events.list(execution_id=RUN, include_logs=True)] == [(TEXT, 'bed')]
    assert not admin.execution_schedules.get('daily', 'bed').enabled
    assert admin.execution_schedules.update('daily', 'bed', enabled=True).next_occurrence > time.strftime('%F', time.gmtime())
    assert pathlib.Path(admin.plugins.download_yaml(plugin.id, path())).read_bytes() == plugin_files['plugin.yaml']
    assert pathlib.Path(admin.blueprints.download('bed', path())).read_bytes() == archive
    assert b''.join(admin.resources.get_file('/resources/deployments/default_tenant/bed/state').bytes_stream()).decode() == TEXT
    assert 'Task succeeded' in ends(admin.executions.start('bed', 'uninstall'))
    admin.deployments.create('bed', 'second')
    ends(admin.executions.start('second', 'install'))


assert 'Left out: 1 agents' in restore(as_tables())
check()
assert Nodes(cluster, username='ada', password='of-old').next.deployments.get('bed').site_name == 'park'
refused(401, 'unauthorized_error', Nodes(cluster, username='ada', password='of-new').next.deployments.list)
for damaged, said in [
    (as_tables(lambda dump: dump[:-3]), 'ends in the middle of the rows of agents'),
    (as_tables(lambda dump: dump.replace(RUN, 'no-uuid')), 'invalid object'),
    (as_tables(roles={}), 'does not establish these roles'),
    (zipped({'metadata.json': {'snapshot_version': '3.4.0'}}), '4.x to 7.x'),
    (zipped({'metadata.json': {'snapshot_version': '7.0.5'}}), 'neither pg_data'),
    (as_tables(lambda dump: ''), 'no rows'),
]:
    assert said in restore(damaged, 'failed'), said
    assert admin.deployments.get('second') and admin.blueprints.download('bed', path())
assert 'cfy users set-password' in restore(as_objects())
assert not admin.users.get('ada').active
admin.users.activate('ada')
check()
refused(401, 'unauthorized_error', Nodes(cluster, username='ada', password='salted').next.deployments.list)

odd = pathlib.Path(path())
needs_plugin = {**node, 'id': 'shed', 'plugins': [{'name': 'aws', 'package_name': 'absent-plugin', 'install': True}]}
odd.write_bytes(as_objects(('nodes', needs_plugin), ('node_instances', {
    **instance, 'id': 'odd', 'node_id': 'bed', 'runtime_properties': {'text': 'a\0b', 'number': float('nan')}})))
report = subprocess.run([cluster['program'], 'snapshot', 'check', odd], capture_output=True, text=True)
assert report.returncode == 1, report
for expected in ['1 blueprints', 'absent-plugin is not in the snapshot', 'deployment bed of tenant default_tenant', 'node instance odd', 'Schedules are disabled']:
    assert expected in report.stdout, report
assert 'node instance odd' in restore(odd.read_bytes())
assert admin.node_instances.get('odd').runtime_properties == {'text': 'a\ufffdb', 'number': 'NaN'}
