# Agents implement this plugin's operations themselves, so there is nothing to install.
plugins:
  diamond:
    executor: host_agent
    package_name: cloudify-diamond-plugin
    install: false
