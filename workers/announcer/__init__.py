"""Announces the `.local` names of this host's services by mDNS. It runs only if there is one."""
