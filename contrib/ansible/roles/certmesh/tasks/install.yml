- name: Copy the package
  ansible.builtin.copy:
    src: "{{ certmesh_package }}"
    dest: /var/cache/certmesh.deb
    mode: "0644"
  register: certmesh_copy

- name: Install the package
  ansible.builtin.apt:
    deb: /var/cache/certmesh.deb
  throttle: 1  # an upgrade restarts the node, and the CA nodes must not all stop at once
  when: not (ansible_check_mode and certmesh_copy is changed)
