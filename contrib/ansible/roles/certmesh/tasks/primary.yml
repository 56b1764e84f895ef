# Sets certmesh_primary to the inventory host that is the primary now, after creating the mesh if there is none.

- name: Ask the CA hosts for their role
  ansible.builtin.command:
    argv: "{{ certmesh_cli + ['status', '--limit', '1'] }}"
  delegate_to: "{{ item }}"
  loop: "{{ certmesh_ca_hosts }}"
  run_once: true
  ignore_unreachable: true
  register: certmesh_status
  # Sit out an election.
  until: >-
    certmesh_status.rc | default(-1) not in [0, certmesh_attention]
    or (certmesh_status.stdout | from_json).node.phase not in ['suspecting', 'pending']
  retries: 40
  delay: 3
  failed_when: false
  changed_when: false

- name: Choose the primary with the highest term
  ansible.builtin.set_fact:
    certmesh_primary: >-
      {%- set best = namespace(host='', term=0) -%}
      {%- for answer in certmesh_status.results if answer.rc | default(-1) in [0, certmesh_attention] -%}
        {%- set node = (answer.stdout | from_json).node -%}
        {%- if node.role == 'primary' and node.term > best.term -%}
          {%- set best.host = answer.item -%}
          {%- set best.term = node.term -%}
        {%- endif -%}
      {%- endfor -%}
      {{ best.host }}

- name: Create the mesh
  when: not certmesh_primary
  block:
    # A second CA would split the hosts, so every host must have said that it has no mesh.
    - name: Check that there is no mesh yet
      ansible.builtin.assert:
        that:
          - certmesh_status.results | map(attribute='rc', default=-1) | unique == [certmesh_no_mesh]
          - ansible_play_hosts | map('extract', hostvars, ['certmesh_up', 'rc']) | unique == [certmesh_no_mesh]
          - certmesh_ca_hosts[0] in ansible_play_hosts
          - certmesh_secrets_file | length > 0
          - not lookup('ansible.builtin.fileglob', certmesh_secrets_file)
        fail_msg: >-
          None of {{ certmesh_ca_hosts | join(', ') }} is the primary. If the mesh exists, see `certmesh status` on
          them. To create it, include all of them in the play, and set certmesh_secrets_file to a file that does not exist.
        quiet: true
      run_once: true

    - name: Create the CA
      when: inventory_hostname == certmesh_ca_hosts[0]
      any_errors_fatal: true
      block:
        - name: Check that the secrets can be saved
          ansible.builtin.command:
            argv: [test, -w, "{{ certmesh_secrets_file | dirname or '.' }}"]
          delegate_to: localhost
          become: false
          changed_when: false

        - name: Run init
          ansible.builtin.command:
            argv: "{{ certmesh_cli + ['init', certmesh_mesh_name, '--node-name', certmesh_node_name] + certmesh_init_options }}"
          register: certmesh_init
          failed_when: false
          changed_when: certmesh_init.rc in [0, certmesh_attention]
          no_log: true

        - name: Report why init failed
          ansible.builtin.fail:
            msg: "{{ certmesh_init.stdout | default('') or certmesh_init.stderr | default('') or certmesh_init.msg }}"
          when: certmesh_init is not changed

        - name: Save the secrets on the control node
          ansible.builtin.copy:
            content: "{{ certmesh_init.stdout | from_json | to_nice_json }}\n"
            dest: "{{ certmesh_secrets_file }}"
            mode: "0600"
          delegate_to: localhost
          become: false
          no_log: true

        - name: Start the primary
          ansible.builtin.command:
            argv: "{{ certmesh_cli + ['up', '--timeout', certmesh_timeout] }}"
          changed_when: true

    - name: Use the new primary
      ansible.builtin.set_fact:
        certmesh_primary: "{{ certmesh_ca_hosts[0] }}"
