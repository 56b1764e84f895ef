"""Everything that holds a certificate: hosts, services, devices and people."""
