# This node. The first one founds the cluster by `conclave cluster init`, others come in by `conclave cluster join`; then
# `systemctl enable --now conclave`. Ports, backups and all else: docs/reference/configuration.md.
node:
  # Unique in the cluster.
  name: node1
  # The IP address that the other nodes, agents and users reach this one at.
  address: SET-THIS
data_dir: /var/lib/conclave
