# The variables of the role. docs/recipes/ansible.md has an example.

# The inventory hosts that hold the CA key. One of them is the primary, whichever that is at the moment, and the others
# are standbys. Required, unless every host joins with certmesh_invite and has no services or extra names.
certmesh_ca_hosts: []

# A directory on the control node with the packages of one release, from which each host gets the one that fits it, or
# the path of one .deb or .rpm file. If it is empty, certmesh must already be installed.
certmesh_package: ""

# The host's name in the mesh, and further names for its certificate. Names that you remove here are kept.
certmesh_node_name: "{{ inventory_hostname_short | lower }}"
certmesh_names: []

# The name that the audit log records for the role's decisions.
certmesh_operator: ansible

# A reusable invite. If it is empty, the role creates a single-use invite for each new host.
certmesh_invite: ""

# Whether a host without a node may replace the member that has its name, as after a reinstallation.
certmesh_rejoin: false

# If this is set and no host belongs to a mesh, the first of certmesh_ca_hosts creates one. Its passphrase, TOTP key
# and recovery secret go into this file on the control node. The role creates no mesh while that file exists.
certmesh_secrets_file: ""
certmesh_mesh_name: home
certmesh_init_options: []  # such as [--profile, just-me, --host-domain, lan]

# Settings for `certmesh config set`, such as {log.level: debug}.
certmesh_settings: {}

# Commands to run after the host's certificate is renewed. `options` are those of `certmesh hook add`.
#   - {name: web, command: [systemctl, reload, nginx], options: [--probe, "443"]}
certmesh_hooks: []

# A file on the control node with the host's sites, guards and services, for `certmesh cert apply`.
certmesh_sites_file: ""

# Whether to remove the services that the file has created and no longer has.
certmesh_sites_prune: false

# What to do when a site's list differs from the file. `check` fails if the site admits somebody whom the file does not
# name, `sync` passes --sync-lists, and `external` only shows the difference.
certmesh_sites_lists: check

# Further services, such as those with a command, which a file cannot have. Each takes one `cert add`.
# A name must be unique in the mesh. `options` are those of `certmesh cert add`.
#   - {name: wiki, names: [wiki.lan], options: [--for, nginx]}
# Add `share: true` for a name that a service on another host has, or for a key holder's own name.
# A site needs --allow, which sets only its first list:
#   - {name: photos, names: [photos.lan], options: [--backend, "2283", --allow, "anna,ben", --yes]}
# The role fails if the site admits anybody else. Add `external_list: true` if you keep the list with `certmesh person allow`.
certmesh_services: []

# Whether to install an SSH host certificate, and the roles that may log in to each account, such as {root: [ops]}.
# A mapping replaces all of the host's roles, so {} removes them. With null, they stay as they are.
certmesh_ssh: false
certmesh_ssh_allow: null

# How long a node may take to start, to join, or to become a standby.
certmesh_timeout: 3m
