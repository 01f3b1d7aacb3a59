"""What one agent of the deployment `shop` may do: agent_credentials.py HOST CA USER PASSWORD OTHER_AGENT INSTANCE."""
import json
import ssl
import sys
import time

import pika
import requests

host, ca, user, password, other, instance = sys.argv[1:]
connection = pika.BlockingConnection(pika.ConnectionParameters(
    host, 5671, credentials=pika.PlainCredentials(user, password), ssl_options=pika.SSLOptions(ssl.create_default_context(cafile=ca))))


def may(method, *arguments):
    channel = connection.channel()
    channel.confirm_delivery()
    try:
        getattr(channel, method)(*arguments)
    except pika.exceptions.ChannelClosedByBroker as refusal:
        assert refusal.reply_code == 403, refusal
        return False
    return True


# As a plugin of the original would say it.
point = {'deployment_id': 'shop', 'node_name': 'own', 'node_id': instance, 'name': 'till', 'path': 'takings, net', 'metric': 7, 'unit': ''}
assert may('basic_publish', 'cloudify-monitoring', 'shop', 'no JSON')
assert may('basic_publish', 'cloudify-monitoring', 'shop', json.dumps(point))
# Most of a day with hours missing, and one point that takes the place of another.
now = int(time.time())
past = [{**point, 'name': 'past', 'path': f'n{number % 3}', 'metric': number % 17, 'time': now - 80000 + 31 * number}
        for number in range(2500) if not 900 < number < 1400]
assert may('basic_publish', 'cloudify-monitoring', 'shop', json.dumps([*past, {**past[500], 'metric': 1000}]))
assert may('queue_declare', user + '_response_own')
for refused in [
    ('basic_publish', 'cloudify-monitoring', 'another', '{}'),
    ('basic_publish', other, 'operation', '{}'),
    ('basic_publish', '', other + '_operation', '{}'),
    ('basic_publish', 'cloudify-logs', '', '{}'),
    ('basic_get', other + '_operation'),
    ('basic_get', 'conclave-replies'),
    ('queue_bind', user + '_response_own', other, 'operation'),
    ('queue_bind', user + '_response_own', 'cloudify-monitoring', '#'),
    ('exchange_delete', 'cloudify-monitoring'),
]:
    assert not may(*refused), refused

session = requests.Session()
session.trust_env, session.verify = False, ca
session.headers = {'Authentication-Token': 'setup.%s.%s' % (user, password), 'Execution-Token': password}
for method, path, body in [
    ('GET', '/agent/setup', None),
    ('GET', '/agent/wagon/any', None),
    ('GET', '/agent/python-packages', None),
    ('GET', '/agent/script?token=' + password, None),
    ('POST', '/agent/task', {'take': 'life'}),
    ('POST', '/agent/heartbeat', {'queue': other, 'password': password, 'life': '', 'version': '', 'system': ''}),
    ('GET', '/api/v3.1/secrets/key', None),
]:
    assert session.request(method, 'https://%s:53333%s' % (host, path), json=body).status_code == 401, path
