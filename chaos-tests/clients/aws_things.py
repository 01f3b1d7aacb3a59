"""Prints what there is on AWS as JSON, without what an account has from its start. The environment says where AWS is and who asks."""

import json

import boto3

ec2, s3 = boto3.client('ec2'), boto3.client('s3')
reservations = ec2.describe_instances()['Reservations']
machines = [machine for reservation in reservations for machine in reservation['Instances']]
print(json.dumps({
    'networks': [one['CidrBlock'] for one in ec2.describe_vpcs()['Vpcs'] if not one['IsDefault']],
    'subnets': [one['CidrBlock'] for one in ec2.describe_subnets()['Subnets'] if not one['DefaultForAz']],
    'firewalls': [one['GroupName'] for one in ec2.describe_security_groups()['SecurityGroups'] if one['GroupName'] != 'default'],
    'machines': [one['State']['Name'] for one in machines if one['State']['Name'] != 'terminated'],
    'attached_interfaces': sum(
        bool(one.get('Description') and one.get('Attachment'))
        for one in ec2.describe_network_interfaces()['NetworkInterfaces']
    ),
    'ranges': [
        allowed['CidrIp']
        for one in ec2.describe_security_groups()['SecurityGroups'] if one['GroupName'] != 'default'
        for rule in one['IpPermissions'] for allowed in rule['IpRanges']
    ],
    'buckets': [one['Name'] for one in s3.list_buckets()['Buckets']],
}))
