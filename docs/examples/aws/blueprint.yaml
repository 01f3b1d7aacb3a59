tosca_definitions_version: cloudify_dsl_1_5

description: >
  A machine on AWS in a network of its own that answers on port 80, and a bucket for its files.

imports:
  - cloudify/types/types.yaml
  - plugin:cloudify-aws-plugin?version=>=3.1

inputs:
  region:
    type: string
    default: eu-central-1
  image:
    type: string
    description: The AMI that the machine starts from; each region has its own.
  machine_type:
    type: string
    default: t3.micro
  bucket:
    type: string
    description: The name of the bucket, which nobody else on AWS may have.

dsl_definitions:
  client_config: &client_config
    aws_access_key_id: { get_secret: aws_access_key_id }
    aws_secret_access_key: { get_secret: aws_secret_access_key }
    region_name: { get_input: region }

node_templates:
  network:
    type: cloudify.nodes.aws.ec2.Vpc
    properties:
      client_config: *client_config
      resource_config:
        CidrBlock: 10.20.0.0/16

  subnet:
    type: cloudify.nodes.aws.ec2.Subnet
    properties:
      client_config: *client_config
      resource_config:
        CidrBlock: 10.20.1.0/24
    relationships:
      - type: cloudify.relationships.depends_on
        target: network

  firewall:
    type: cloudify.nodes.aws.ec2.SecurityGroup
    properties:
      client_config: *client_config
      resource_config:
        GroupName: web
        Description: What reaches the machine
    relationships:
      - type: cloudify.relationships.depends_on
        target: network

  http:
    type: cloudify.nodes.aws.ec2.SecurityGroupRuleIngress
    properties:
      client_config: *client_config
      resource_config:
        IpPermissions:
          - IpProtocol: tcp
            FromPort: 80
            ToPort: 80
            IpRanges: [{ CidrIp: 0.0.0.0/0 }]
    relationships:
      - type: cloudify.relationships.contained_in
        target: firewall

  interface:
    type: cloudify.nodes.aws.ec2.Interface
    properties:
      client_config: *client_config
      resource_config:
        kwargs: { Description: The machine's network interface }
    relationships:
      - type: cloudify.relationships.depends_on
        target: subnet
      - type: cloudify.relationships.depends_on
        target: firewall

  machine:
    type: cloudify.nodes.aws.ec2.Instances
    properties:
      client_config: *client_config
      agent_config: { install_method: none }
      resource_config:
        ImageId: { get_input: image }
        InstanceType: { get_input: machine_type }
    relationships:
      - type: cloudify.relationships.depends_on
        target: interface

  files:
    type: cloudify.nodes.aws.s3.Bucket
    properties:
      client_config: *client_config
      resource_config:
        Bucket: { get_input: bucket }
        CreateBucketConfiguration:
          LocationConstraint: { get_input: region }

capabilities:
  address:
    value: { get_attribute: [machine, ip] }
  bucket:
    value: { get_attribute: [files, aws_resource_id] }
