# Jinja treats a string as a list of letters, so {root: ops} would admit the roles o, p and s. An argument
# specification would accept that, because it converts a copy of each value. The messages never include the invite.

- name: Report invalid variables
  ansible.builtin.fail:
    msg: "{{ certmesh_problems.split() | join(' ') }} See the role's defaults/main.yml."
  when: certmesh_problems | trim | length > 0
  vars:
    certmesh_problems: |
      {% macro check_list(name, value) %}
        {% if value is string or value is mapping or value is not sequence %}
          {{ name }} must be a list, such as [a, b].
        {% endif %}
      {% endmacro %}

      {% macro check_entries(name, entries, required, optional) %}
        {{ check_list(name, entries) }}
        {% for entry in ([] if check_list(name, entries) | trim else entries) %}
          {% set where = 'entry ' ~ loop.index ~ ' of ' ~ name %}
          {% if entry is not mapping or 'name' not in entry or required not in entry
                or entry | list | difference(['name', required] + optional) %}
            The keys in {{ where }} must be name and {{ required }}, and optionally {{ optional | join(', ') }}.
          {% else %}
            {{ check_list('`' ~ required ~ '` in ' ~ where, entry[required]) }}
            {{ check_list('`options` in ' ~ where, entry.options | default([])) }}
          {% endif %}
        {% endfor %}
      {% endmacro %}

      {% for name in ['package', 'invite', 'secrets_file', 'sites_file']
         if query('ansible.builtin.vars', 'certmesh_' ~ name)[0] is not sequence %} {# a vault value is no string #}
        certmesh_{{ name }} must be a string.
      {% endfor %}
      {% for name, value in [('ssh', certmesh_ssh), ('rejoin', certmesh_rejoin), ('sites_prune', certmesh_sites_prune)]
         if value | string | lower not in ['true', 'false', 'yes', 'no', 'on', 'off', '1', '0'] %}
        certmesh_{{ name }} must be true or false.
      {% endfor %}

      {{ check_list('certmesh_ca_hosts', certmesh_ca_hosts) }}
      {{ check_list('certmesh_names', certmesh_names) }}
      {{ check_list('certmesh_init_options', certmesh_init_options) }}
      {{ check_entries('certmesh_hooks', certmesh_hooks, 'command', ['options']) }}
      {{ check_entries('certmesh_services', certmesh_services, 'names', ['options', 'share', 'external_list']) }}

      {% if certmesh_sites_lists not in ['check', 'sync', 'external'] %}
        certmesh_sites_lists must be check, sync or external.
      {% endif %}
      {% if certmesh_sites_file is string and certmesh_sites_file %}
        {% if certmesh_sites_source is not file %}
          certmesh_sites_file must be a file on the control node, which {{ certmesh_sites_file }} is not.
        {% else %}
          {% for entry in certmesh_sites_source | certmesh_grants
             if entry.name in certmesh_services | map(attribute='name', default='') | list %}
            {{ entry.name }} must be in only one of certmesh_sites_file and certmesh_services.
          {% endfor %}
        {% endif %}
      {% endif %}

      {% if certmesh_settings is not mapping %}
        certmesh_settings must map settings to values.
      {% endif %}
      {% if certmesh_ssh_allow is mapping %}
        {% for account, roles in certmesh_ssh_allow.items() %}
          {{ check_list('The value of ' ~ account ~ ' in certmesh_ssh_allow', roles) }}
        {% endfor %}
      {% elif certmesh_ssh_allow is not none %}
        certmesh_ssh_allow must map accounts to lists of roles.
      {% endif %}
