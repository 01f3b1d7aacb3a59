# Declares the names of Cloudify's AWS plugin that the manual uses, for machines without CONCLAVE_CORPUS.
node_types:
  cloudify.nodes.aws.ec2.Vpc: &resource
    derived_from: cloudify.nodes.Root
    properties: &properties {client_config: {type: dict}, resource_config: {type: dict}}
  cloudify.nodes.aws.ec2.Subnet: *resource
  cloudify.nodes.aws.ec2.SecurityGroup: *resource
  cloudify.nodes.aws.ec2.SecurityGroupRuleIngress: *resource
  cloudify.nodes.aws.ec2.Interface: *resource
  cloudify.nodes.aws.s3.Bucket: *resource
  cloudify.nodes.aws.ec2.Instances: {derived_from: cloudify.nodes.Compute, properties: *properties}
