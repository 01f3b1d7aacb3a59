"""The machines, the network and the services around the cluster under test."""
