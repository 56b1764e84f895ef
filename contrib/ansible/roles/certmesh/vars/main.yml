certmesh_cli: [certmesh, --json, --no-input, --operator, "{{ certmesh_operator }}"]

# Ansible evaluates delegate_to even for a task that it skips, and without certmesh_ca_hosts no primary is known.
certmesh_delegate: "{{ certmesh_primary | default(inventory_hostname) }}"

# Exit statuses of the certmesh command.
certmesh_attention: 3
certmesh_no_mesh: 6
