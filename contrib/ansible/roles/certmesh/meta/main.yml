galaxy_info:
  role_name: certmesh
  description: Install certmesh, enroll the host, and configure standbys, sites, services and SSH.
  min_ansible_version: "2.14"
dependencies: []
