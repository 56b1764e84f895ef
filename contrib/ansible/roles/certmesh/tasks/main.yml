- name: Check the variables
  ansible.builtin.import_tasks: validate.yml

- name: Install the package
  ansible.builtin.import_tasks: install.yml
  when: certmesh_package | length > 0

- name: Configure the node
  when: not ansible_check_mode  # each step depends on the result of the one before
  block:
    - name: Start the node if it belongs to a mesh
      ansible.builtin.command:
        argv: "{{ certmesh_cli + ['up', '--timeout', certmesh_timeout] }}"
      register: certmesh_up
      failed_when: certmesh_up.rc not in [0, certmesh_no_mesh]
      changed_when: certmesh_up.rc == 0 and (certmesh_up.stdout | from_json).changed

    - name: Read the node's status
      ansible.builtin.command:
        argv: "{{ certmesh_cli + ['status', '--limit', '1'] }}"
      when: certmesh_up.rc == 0
      register: certmesh_own
      failed_when: false
      changed_when: false

    - name: Report that the mesh has removed the host
      ansible.builtin.fail:
        msg: "{{ (certmesh_own.stdout | from_json).node.put_out }}. `certmesh status` on the host says how to rejoin."
      when:
        - certmesh_own.rc | default(0) == certmesh_attention
        - (certmesh_own.stdout | from_json).node.put_out | default('') | length > 0

    - name: Check that a node with another name belongs to this host
      vars:
        certmesh_own_name: "{{ (certmesh_own.stdout | from_json).node.host | default(certmesh_node_name) }}"
      when:
        - certmesh_own.rc | default(none) in [0, certmesh_attention]
        - certmesh_node_name not in [certmesh_own_name, certmesh_own_name.split('.')[0]]
      block:
        - name: Read the name that it joined with, which `host rename` does not change
          ansible.builtin.command:
            argv: "{{ certmesh_cli + ['config', 'show', 'node'] }}"
          register: certmesh_config
          changed_when: false

        - name: Report that the host has another host's key
          ansible.builtin.fail:
            msg: >-
              This host is {{ certmesh_node_name }}, but its node is {{ certmesh_own_name }}, as on a disk that was cloned after joining.
              To discard that key, run `certmesh join --again --node-name {{ certmesh_node_name }} INVITE` on the host.
              If this machine is {{ certmesh_own_name }}, set certmesh_node_name to that name.
          when: (certmesh_config.stdout | from_json).settings['node.name'].value != certmesh_node_name

    - name: Find the primary
      ansible.builtin.include_tasks: primary.yml
      when: certmesh_ca_hosts | length > 0

    - name: Enroll the host
      ansible.builtin.include_tasks: enroll.yml
      when: certmesh_up.rc == certmesh_no_mesh and inventory_hostname != certmesh_primary | default('')

    - name: Configure names, standbys, services and SSH
      ansible.builtin.import_tasks: configure.yml

    - name: Apply the file of sites
      ansible.builtin.include_tasks: sites.yml
      when: certmesh_sites_file | length > 0
