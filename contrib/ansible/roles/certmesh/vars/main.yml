certmesh_cli: [certmesh, --json, --no-input, --operator, "{{ certmesh_operator }}"]

# Ansible evaluates delegate_to even for a task that it skips, and without certmesh_ca_hosts no primary is known.
certmesh_delegate: "{{ certmesh_primary | default(inventory_hostname) }}"

# `cert apply --prune` knows a file by its path on the host, so that path never changes.
certmesh_sites_path: /etc/certmesh-sites.toml
certmesh_sites_source: "{{ query('ansible.builtin.first_found', certmesh_sites_file, skip=true) | first | default('') }}"
certmesh_apply: >-
  {{ certmesh_cli + ['cert', 'apply', certmesh_sites_path] + (['--prune'] if certmesh_sites_prune | bool else [])
     + (['--sync-lists'] if certmesh_sites_lists == 'sync' else []) }}

# Exit statuses of the certmesh command.
certmesh_attention: 3
certmesh_unreachable: 4
certmesh_no_mesh: 6

# A Raspberry Pi can run a 32-bit system on a 64-bit kernel, so the architecture alone is not enough.
certmesh_platform: "{{ ansible_facts.pkg_mgr }} {{ ansible_facts.architecture }} {{ ansible_facts.userspace_bits }}-bit"
certmesh_package_patterns:
  apt x86_64 64-bit: certmesh_*_amd64.deb
  apt aarch64 64-bit: certmesh_*_arm64.deb
  dnf x86_64 64-bit: certmesh-*.x86_64.rpm
  dnf aarch64 64-bit: certmesh-*.aarch64.rpm
