certmesh_cli: [certmesh, --json, --no-input, --operator, "{{ certmesh_operator }}"]

# Exit statuses of the certmesh command.
certmesh_attention: 3
certmesh_no_mesh: 6
