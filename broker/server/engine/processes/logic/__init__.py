"""Sans-IO logic for leases, worker liveness, service users and remote worker grants."""
