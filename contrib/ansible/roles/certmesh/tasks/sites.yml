- name: Copy the file of sites
  ansible.builtin.copy:
    src: "{{ certmesh_sites_source }}"
    dest: "{{ certmesh_sites_path }}"
    owner: root
    group: root
    mode: "0644"  # under sudo, certmesh reads it as the user who logged in

- name: Grant the file's names to a host that cannot grant them itself
  when: certmesh_ca_hosts | length > 0 and inventory_hostname not in certmesh_ca_hosts
  block:
    - name: Find the services that would change
      ansible.builtin.command:
        argv: "{{ certmesh_apply + ['--dry-run'] }}"
      register: certmesh_plan
      failed_when: certmesh_plan.rc not in [0, certmesh_attention]
      changed_when: false

    - name: Grant those services their names
      ansible.builtin.command:
        argv: "{{ certmesh_cli + ['cert', 'grant', item.name ~ '@' ~ certmesh_node_name] + ['--name'] | product(item.names) | flatten + (['--use', item.use] if item.use else []) }}"
      delegate_to: "{{ certmesh_delegate }}"
      vars:
        certmesh_changing: "{{ (certmesh_plan.stdout | default('{}') | from_json).get('services', []) | rejectattr('action', 'eq', 'none') | map(attribute='service') | list }}"
      loop: "{{ certmesh_sites_source | certmesh_grants | selectattr('names') | selectattr('name', 'in', certmesh_changing) | list }}"
      loop_control:
        label: "{{ item.name }}"
      register: certmesh_result
      changed_when: &changed ((certmesh_result.stdout or '{}') | from_json).get('changed', false)

- name: Apply the file of sites
  ansible.builtin.command:
    argv: "{{ certmesh_apply + ['--yes'] }}"
  register: certmesh_result
  # An application that a later role starts does not answer yet.
  failed_when: certmesh_result.rc not in [0, certmesh_attention]
  changed_when: *changed

- name: Show the sites and the lists that need attention
  ansible.builtin.debug:
    msg: "{{ item }}"
  loop: "{{ (certmesh_result.stdout | from_json).services | selectattr('state', 'eq', 'attention') | list + (certmesh_result.stdout | from_json).lists | default([], true) }}"
  loop_control:
    label: "{{ item.service }}"

- name: Report that the lists could not be compared
  ansible.builtin.fail:
    msg: The primary did not answer, so the sites' lists were not compared with {{ certmesh_sites_file }}. Run the role again.
  when: (certmesh_result.stdout | from_json).lists is none and certmesh_sites_lists != 'external'

- name: Report the people whom a site admits but the file does not name
  ansible.builtin.fail:
    msg: >-
      {{ item.service }} still admits {{ item.surplus | join(', ') }}, whom {{ certmesh_sites_file }} does not name.
      To take them off, set `certmesh_sites_lists: sync`. If you keep the lists with `certmesh person allow`
      or the dashboard, set `certmesh_sites_lists: external`.
  loop: "{{ (certmesh_result.stdout | from_json).lists | default([], true) | selectattr('surplus') | list }}"
  loop_control:
    label: "{{ item.service }}"
  when: certmesh_sites_lists != 'external'
